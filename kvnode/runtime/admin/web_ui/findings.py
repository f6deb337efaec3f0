"""Turns a snapshot of the cluster into the findings at the top of the web UI.

Invariants:
- The routine background work of a healthy cluster is not a finding.
- Every finding says what to do next. A step that destroys data comes with the condition under which
  it is safe.
- Findings do not contradict each other: none claims that keys are available while a partition
  lacks a read quorum.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.headroom import FULL
from kvnode.core.ring.layout_report import RACK_ADVICE
from kvnode.core.ring.membership import can_decide
from kvnode.core.ring.topology import Member
from kvnode.core.ring.types import VACANT
from kvnode.core.ring.vacancies import under_replicated
from kvnode.reports import ailments, failed_jobs, reachability, region_links
from kvnode.runtime.admin.web_ui.snapshot import (
    CUT_OFF,
    DOWN,
    SILENT,
    UNHEARD,
    ClusterSnapshot,
    OperationRates,
)
from kvnode.runtime.settings.toml import is_loopback
from kvproto.text.formatting import FEW, count, listed, size

_FAILING = 0.01
"""The fraction of failed operations above which the web UI reports a problem.

Client retries absorb a smaller fraction.
"""
_DISK = 0.1
_MEMORY = 0.05
_CERTIFICATE_S = 14 * 86_400
_FINDINGS_PER_KIND = 4
"""More nodes than this that are down share one finding."""


class Urgency(StrEnum):
    """How soon an operator must act."""

    NOW = "now"
    """Client requests are failing."""
    SOON = "soon"
    """Clients are not affected yet, but the problem will not resolve itself."""
    NONE = "none"
    """The finding is for information only."""


class Finding(NamedTuple):
    """A problem or notable condition, and what to do about it."""

    urgency: Urgency
    what: str
    todo: str
    """The advice. The web UI shows text between backticks as a command."""


def findings(cluster: ClusterSnapshot) -> list[Finding]:
    """Return all findings, the most urgent first."""
    checks = (
        _client_impact,
        _regions,
        _unreachable,
        _under_replicated,
        _refusing,
        _ailments,
        _failed_jobs,
        _low_resources,
        _notices,
    )
    found = [each for check in checks for each in check(cluster)]
    return sorted(found, key=lambda each: [*Urgency].index(each.urgency))


def headline(cluster: ClusterSnapshot, found: list[Finding]) -> tuple[Urgency, str, str]:
    """Return the overall urgency, a title, and a one-line summary."""
    urgency = found[0].urgency if found else Urgency.NONE
    warnings = sum(each.urgency is Urgency.SOON for each in found)
    titles = {
        Urgency.NOW: "Keys are unavailable" if cluster.unavailable else "Requests are failing",
        Urgency.SOON: f"Available, with {count(warnings, 'warning')}",
        Urgency.NONE: "Healthy",
    }
    up = len(cluster.members_in("up", "unproven"))
    text = f"{up} of {count(len(cluster.topology.members), 'node')} up."
    if cluster.impacts and urgency is not Urgency.NOW:
        text += f" {_next_failure(cluster)}"
    return urgency, titles[urgency], text


def _next_failure(cluster: ClusterSnapshot) -> str:
    """Describe what would happen if one more node failed."""
    impact = cluster.impacts[0]
    name = _name(cluster, impact.nodes[0])
    if not impact.busiest:
        return f"If {name} fails, no node is left."
    # The busiest node is not always the one that a read quorum depends on.
    if not cluster.readable.tolerates_any_failure(cluster.online):
        return "One more node failure can make some keys unavailable."
    if impact.load > FULL:
        return f"If {name} fails, the other nodes will be overloaded."
    return "The cluster can tolerate the failure of any one node."


# ---- Problems that affect clients ----------------------------------------------------------------


def _client_impact(cluster: ClusterSnapshot) -> Iterator[Finding]:
    if cluster.unavailable:
        total = count(cluster.topology.partitions, "partition")
        what = f"{count(cluster.unavailable)} of {total} have no read quorum"
        yield Finding(Urgency.NOW, what, cluster.readable.quorum_advice(cluster.online))
    rates = OperationRates.together(cluster.work.values())
    failed = rates.failures
    if rates.per_s and sum(failed.values()) > _FAILING * rates.per_s:
        error = max(failed, key=lambda outcome: failed[outcome])
        share = f"{sum(failed.values()) / rates.per_s:.0%}"
        todo = _ADVICE.get(error, "Search the nodes' logs for lines that contain `alarm`.")
        if todo == _START_NODES and not cluster.offline:
            todo = "No node is down. The other findings or the clients' errors name the cause."
        what = f"{share} of operations are failing, mostly with '{error.replace('_', ' ')}'"
        yield Finding(Urgency.NOW, what, todo)


_CHECK_NETWORK = "Check the network and firewalls between these nodes."
_START_NODES = "Start the nodes that are down."
_REDUCE_LOAD = "Add nodes (`kvnode add`), or reduce the load from clients."
_ADVICE = {
    "unavailable": _START_NODES,
    "uncertain": _START_NODES,
    "timeout": "Check the table of nodes for one with a high load or a full disk.",
    "overloaded": _REDUCE_LOAD,
    "storage_full": "Give the nodes larger disks or memory stores, add nodes, or delete keys.",
}
"""The advice for each error, shown when that error is the most frequent one."""


# ---- Problems with a node ------------------------------------------------------------------------


def _regions(cluster: ClusterSnapshot) -> Iterator[Finding]:
    found = [*region_links.problems([work.status for work in cluster.living.values()])]
    if not found and (members := cluster.members_in(CUT_OFF)):
        # The failure detectors take some seconds longer to notice a cut than this poll.
        found = [(f"{_names_are(members)} unreachable", "Check the link between the regions.")]
    for what, todo in found:
        yield Finding(Urgency.SOON, what, todo)


def _unreachable(cluster: ClusterSnapshot) -> Iterator[Finding]:
    is_covered = not cluster.unavailable and not cluster.members_in("unproven")
    covered = "Other replicas are serving its keys. " if is_covered else ""
    down = cluster.members_in(DOWN)
    if len(down) > _FINDINGS_PER_KIND:
        covered = covered.replace("its", "their")
        yield Finding(Urgency.SOON, f"{_names_are(down)} down", covered + _START_NODES)
        down = []
    voteless = ailments.nodes_with(ailments.LOST_VOTE, [x.status for x in cluster.living.values()])
    has_majority = can_decide(cluster.topology, {*voteless, *(each.id for each in down)}, {})
    for member in down:
        if has_majority:
            command = f"kvnode replace {member.id} NEW HOST:PORT --lost"
            last_resort = f"Only if its disk is permanently lost, run `{command}`."
        else:
            command = f"kvnode recover --lost {','.join(each.id for each in down)}"
            last_resort = f"Only if every node that is down is permanently lost, run `{command}`."
        todo = f"{_how_to_start(member)} {last_resort}"
        yield Finding(Urgency.SOON, f"{member.id} is down", covered + todo)
    for member in cluster.members_in(SILENT):
        if (reach := cluster.seeing(member, "up")) and (cut := cluster.seeing(member, "down")):
            what = f"{listed(cut, FEW)} cannot reach {member.id}, although {listed(reach, FEW)} can"
            yield Finding(Urgency.SOON, what, _CHECK_NETWORK)
            continue
        todo = (
            "Its process may be frozen or starved of CPU time, or the network may be stalled. "
            "Search its log for `ailment`, which marks a problem that the node has noticed itself, "
            "such as a slow disk. If this continues, restart the node."
        )
        yield Finding(Urgency.SOON, f"{member.id} is not responding", todo)
    for member in cluster.members_in(UNHEARD):
        todo = f"Check the network and firewalls between the other nodes and {member.address}."
        if cluster.isolated[member.id] == reachability.AVOIDED:
            todo = "They use it again once its disk has been steady for a while."
        what = f"{member.id} is running, but {cluster.isolated[member.id]}"
        yield Finding(Urgency.SOON, what, todo)
    for what in reachability.broken_links([work.status for work in cluster.living.values()]):
        yield Finding(Urgency.SOON, what, _CHECK_NETWORK)


def _under_replicated(cluster: ClusterSnapshot) -> Iterator[Finding]:
    """Report the replicas that are missing, and those that share a machine or a rack."""
    topology = cluster.topology
    if lacking := under_replicated(topology):
        what = f"Replicas of {count(len(lacking), 'partition')} are missing"
        if topology.is_paused or not (topology.transfers or topology.goals or topology.altering):
            yield Finding(Urgency.SOON, what, "Run `kvnode transfers --resume` to create them.")
        else:  # Raising a keyspace's n is routine, but a lost replica is not.
            is_lost = any(VACANT in row for row in cluster.overlap.rows)
            todo = "Rebalancing is creating them, and `kvnode transfers` shows its progress."
            yield Finding(Urgency.SOON if is_lost else Urgency.NONE, what, todo)
    elif short := sum(
        partitions for row, partitions in cluster.overlap.rows.items() if VACANT in row
    ):
        what = f"Too few nodes to hold all replicas of {count(short, 'partition')}"
        yield Finding(Urgency.SOON, what, "Add a node (`kvnode add`).")
    if shared := cluster.overlap.shared_hosts:
        commands = ", and then ".join(f"`kvnode {each}`" for each in shared.commands)
        yield Finding(Urgency.SOON, shared.what, f"To spread the replicas, run {commands}.")
    elif crowded := cluster.overlap.crowded_racks:
        yield Finding(Urgency.SOON, crowded, RACK_ADVICE)


def _how_to_start(member: Member) -> str:
    host = member.address.rpartition(":")[0]
    if is_loopback(host):
        return f"Start it with `kvnode start {member.id}`."
    return f"Start it on its machine, {host}."


def _refusing(cluster: ClusterSnapshot) -> Iterator[Finding]:
    for member in cluster.members_in("refusing"):
        why = cluster.living[member.number].status.why
        todo = "It accepts requests again automatically once the cause is resolved."
        yield Finding(Urgency.SOON, f"{member.id} is rejecting requests: {why}", todo)


def _ailments(cluster: ClusterSnapshot) -> Iterator[Finding]:
    unproven = cluster.members_in("unproven", "starting")
    for kind, node, what, todo in ailments.describe([x.status for x in cluster.living.values()]):
        if kind == ailments.LOST_DATA:
            yield Finding(Urgency.NOW, what.replace("the", "The", 1), todo)
        elif kind != ailments.CATCHING_UP:
            yield Finding(Urgency.SOON, what, todo)
        elif all(node != member.id for member in unproven):  # Those share one notice.
            yield Finding(Urgency.NONE, what, todo)


def _failed_jobs(cluster: ClusterSnapshot) -> Iterator[Finding]:
    for work in cluster.living.values():
        for failed in work.status.failed_jobs:
            what = failed_jobs.describe(work.status.node, failed)
            yield Finding(Urgency.SOON, what, failed_jobs.ADVICE)


# ---- Resources that are running out --------------------------------------------------------------


def _low_resources(cluster: ClusterSnapshot) -> Iterator[Finding]:
    for impact in cluster.impacts[:1]:
        if impact.busiest and impact.load > FULL:
            failed, busiest = _name(cluster, impact.nodes[0]), _name(cluster, impact.busiest)
            what = (
                f"Low headroom: if {failed} fails, the load on {busiest} will be {impact.load:.0%}"
            )
            yield Finding(Urgency.SOON, what, _REDUCE_LOAD)
    for work in cluster.living.values():
        status = work.status
        name, usable = status.node, max(0, status.free_bytes - status.reserve_bytes)
        is_known = status.free_bytes or status.reserve_bytes
        is_full = any(each.kind == ailments.FULL_DISK for each in status.ailments)
        if is_known and not is_full and usable <= _DISK * (status.bytes + usable):
            what = f"{name} has only {size(usable)} of free storage"
            if status.reserve_bytes:
                what += f" above its reserve of {size(status.reserve_bytes)}"
            todo = f"A full node rejects writes. {_ADVICE['storage_full']}"
            yield Finding(Urgency.SOON, what, todo)
        if work.HasField("certificate_s") and work.certificate_s < _CERTIFICATE_S:
            days = max(0, work.certificate_s) // 86_400
            todo = f"Run `kvnode certs` where the CA key is, and copy the new files to {name}."
            what = f"The certificate of {name} expires in {count(days, 'day')}"
            yield Finding(Urgency.SOON, what, todo)
        free = work.free_memory_bytes
        if free and free < _MEMORY * (free + work.memory_bytes):
            what = f"The machine or container of {name} has only {size(free)} of free memory"
            todo = "The kernel may kill the node. Check its memory limit, and what else runs there."
            yield Finding(Urgency.SOON, what, todo)


def _name(cluster: ClusterSnapshot, number: NodeNumber) -> str:
    member = cluster.topology.by_number(number)
    assert member is not None
    return member.id


# ---- Notices -------------------------------------------------------------------------------------


def _notices(cluster: ClusterSnapshot) -> Iterator[Finding]:
    if starting := cluster.members_in("starting"):
        todo = _advice_for_stuck(cluster, starting) or "No action is needed."
        yield Finding(Urgency.NONE, f"{_names_are(starting)} starting", todo)
    voteless = ailments.nodes_with(ailments.LOST_VOTE, [x.status for x in cluster.living.values()])
    if unproven := [each for each in cluster.members_in("unproven") if each.id not in voteless]:
        what = f"{_names_are(unproven)} catching up with the other replicas"
        if todo := _advice_for_stuck(cluster, unproven):
            yield Finding(Urgency.SOON, what, todo)
        else:
            todo = "No action is needed. Reads rely on the other replicas in the meantime."
            yield Finding(Urgency.NONE, what, todo)
    versions = {work.status.version for work in cluster.living.values()}
    if len(versions) > 1:
        what = f"Nodes run different versions: {listed(sorted(versions))}"
        todo = "Finish the rolling upgrade soon. Topology changes may have to wait for it."
        yield Finding(Urgency.NONE, what, todo)


def _advice_for_stuck(cluster: ClusterSnapshot, members: list[Member]) -> str:
    statuses = (cluster.living[member.number].status for member in members)
    return next(filter(None, map(ailments.advice_for_stuck, statuses)), "")


def _names_are(members: list[Member]) -> str:
    """Return "n1 is" or "n1 and n2 are"."""
    return f"{listed([each.id for each in members])} {'is' if len(members) == 1 else 'are'}"
