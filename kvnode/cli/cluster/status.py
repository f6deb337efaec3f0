"""`kvnode status` and `kvnode ring`: show the state of a cluster.

The status combines the responses of all nodes with local information about their processes. Every
member is listed, however many are down. The fields of the JSON output are a stable interface.
"""

from __future__ import annotations

import json
import shlex
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from kvclient._admin.transfers import Transfers, transfers_of
from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster import ring_picture, target
from kvnode.cli.cluster.job_warnings import JobWarnings
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import InjectedFault
from kvnode.cli.cluster.quorum_check import require_quorums
from kvnode.cli.errors import CommandError
from kvnode.core.ring.headroom import ReplicaOverlap
from kvnode.core.ring.layout_report import (
    RACK_ADVICE,
    default_groups,
    fatal_failures,
    stuck_in_racks,
)
from kvnode.core.ring.shared_hosts import shared_hosts
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import DEFAULT_REGION
from kvnode.reports import ailments, reachability, region_links
from kvnode.runtime.topology_codec import decode_topology
from kvproto import kv_pb2
from kvproto.text.formatting import FEW, elapsed, listed
from kvproto.text.url import ClusterURL

STARTING_S = 10.0
"""A node that does not respond is shown as "starting" until its process is this many seconds old,
and as "suspect" afterwards.
"""
_COLUMNS = (
    "node", "address", "pid", "state", "epoch", "records", "disk", "conflicts", "hints", "unproven",
    "version",
)  # fmt: skip
"""The columns of the status table. "hints" counts hints stored for other nodes, and "unproven"
counts partitions that may lack acknowledged writes.
"""
_LINK_COLUMNS = ("link", "reachable", "lag", "round trip", "sent")
_STATES = {
    "down": "the node is not running; if it is on this machine, `kvnode start ID` starts it",
    "starting": "the process is running but does not respond yet",
    "suspect": "the process is running but does not respond, or is cut off from the other nodes",
    "unproven": "it may be missing writes, and does not count in reads until it has caught up",
}
"""The explanation that is printed for each state other than "up"."""
_REPORTED_STATES = {"up", "starting", "refusing", "unproven"}
"""The self-reported node states that are displayed unchanged. Any other state is shown as
"suspect".
"""
_RECLAIMABLE_LEAST = 1_000_000
_RIGHT = "pid,epoch,records,disk,conflicts,hints,unproven"


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """The state of one member, as `kvnode status` shows it."""

    id: str
    address: str
    pid: int | None
    state: str
    """The node's state: one of up, starting, refusing, suspect, down and unproven (still catching
    up).
    """
    status: kv_pb2.Status | None
    """The node's own status report, or None if it did not respond."""
    why: str = ""
    """The node's reason for not accepting requests, if it gave one."""

    def as_json(self) -> dict[str, object]:
        """Return the node's entry in `status --json`. Fields are null if it did not respond."""
        response = self.status
        return {
            "id": self.id,
            "address": self.address,
            "pid": self.pid,
            "state": self.state,
            "why": self.why or None,
            "why_not_ready": (response and response.why_not_ready) or self.why or None,
            "epoch": None if response is None else response.epoch,
            "records": None if response is None else response.records,
            "bytes": None if response is None else response.bytes,
            "reclaimable_bytes": None if response is None else response.reclaimable_bytes,
            "open_conflicts": None if response is None else response.open_conflicts,
            "pending_hints": None if response is None else response.pending_hints,
            "unproven_partitions": None if response is None else response.unproven_partitions,
            "incarnation": None if response is None else f"{response.incarnation:016x}",
            "version": None if response is None else response.version,
            "peers": None
            if response is None
            else {peer.node: peer.state for peer in response.peers},
            "ailments": None if response is None else [*map(_ailment_as_json, response.ailments)],
            "failed_jobs": None if response is None else [*map(_job_as_json, response.failed_jobs)],
            "scrub": _scrub_as_json(response),
        } | (_region_as_json(response) if response and response.region else {})

    def as_row(self) -> list[str]:
        """Return the node's row in the status table."""
        response = self.status
        known = ["-"] * 7
        if response is not None:
            counts = (response.open_conflicts, response.pending_hints, response.unproven_partitions)
            records = terminal.count(response.records)
            known = [str(response.epoch), records, terminal.size(response.bytes)]
            known += [*map(terminal.count, counts), response.version]
        return [self.id, self.address, str(self.pid or "-"), self.state, *known]


def _region_as_json(response: kv_pb2.Status) -> dict[str, object]:
    return {
        "region": response.region,
        "blocked_tombstones": response.blocked_tombstones,
        "disk_days_left": response.disk_days_left if response.HasField("disk_days_left") else None,
    }


def _scrub_as_json(response: kv_pb2.Status | None) -> dict[str, object] | None:
    if response is None or not response.HasField("scrub"):
        return None
    scrub = response.scrub
    return {
        "progress": scrub.progress if scrub.running else None,
        "last_pass_ms": scrub.last_pass_ms or None,
    }


def _ailment_as_json(ailment: kv_pb2.Ailment) -> dict[str, object]:
    return {"kind": ailment.kind, "text": ailment.text, "peer": ailment.peer or None}


def _job_as_json(failed: kv_pb2.FailedJob) -> dict[str, object]:
    return {
        "job": failed.job,
        "failures": failed.failures,
        "paused_ms": failed.paused_ms,
        "error": failed.error,
    }


# ---- status ----------------------------------------------------------------------------------


def status(arguments: Arguments) -> int:
    """Print the status of every node, and check the quorums if that was requested."""
    name, nodes = _by_seeds(arguments) if arguments.seeds else _by_directory(arguments)
    nodes = mark_isolated(nodes)
    statuses = [node.status for node in nodes if node.status]
    known = admin_rpc.topology(node.address for node in nodes if node.status)
    faults = _injected_faults(arguments, known)
    _show(name, nodes, known, faults, as_json=arguments.json)
    if faults and not arguments.json:
        sys.stdout.flush()
        lines = [f"injected fault: {fault.text}" for fault in faults]
        lines.append(f"`{command_line('fault heal', arguments.data)}` ends all injected faults")
        print("\n".join(lines), file=sys.stdout if terminal.is_terminal() else sys.stderr)
    if arguments.check or arguments.can_stop:
        sys.stdout.flush()
        if known is None:
            raise CommandError("no quorum: no node of the cluster is serving requests")
        stopping = [*dict.fromkeys(arguments.can_stop or ())]
        if arguments.check and (losses := ailments.losses_in(statuses)):
            raise CommandError(f"the cluster may lack {ailments.lost_keys(losses)}")
        topology = decode_topology(known)
        verdict = require_quorums(topology, statuses, stopping)
        if arguments.check:
            _require_spread(topology, arguments)
        print(verdict, file=sys.stderr)
    return 0


def _require_spread(topology: Topology, arguments: Arguments) -> None:
    """Raise CommandError, with the commands to run, if one machine needlessly holds a quorum."""
    if shared := shared_hosts(topology):
        commands = ", and then ".join(f"`{_command(each, arguments)}`" for each in shared.commands)
        raise CommandError(
            f"{shared.what}, so its failure can lose acknowledged writes. To spread the replicas "
            f"while the cluster serves, run {commands}"
        )


def _command(words: str, arguments: Arguments) -> str:
    """Return the command line that runs `words` on the same cluster, as the same user."""
    line = command_line(words, arguments.data)
    if arguments.seeds and not vars(arguments).get("is_from_variable"):
        line = f"kvnode {words} --seeds {shlex.quote(','.join(arguments.seeds))}"
    url = arguments.url or ClusterURL(())
    given = {"--certs": arguments.certs or url.tls, "--user": arguments.user or url.user}
    return " ".join([line, *(shlex.join([flag, str(x)]) for flag, x in given.items() if x)])


def _injected_faults(arguments: Arguments, known: kv_pb2.Topology | None) -> list[InjectedFault]:
    """Return the faults of the local cluster, unless the seeds belong to another cluster."""
    if arguments.seeds and (known is None or known.cluster_id != target.own_id(arguments.data)):
        return []
    return LocalCluster(arguments.data).faults()


def _show(
    name: str,
    nodes: Sequence[Node],
    known: kv_pb2.Topology | None,
    faults: Sequence[InjectedFault],
    *,
    as_json: bool,
) -> None:
    statuses = [node.status for node in nodes if node.status]
    epoch = max((each.epoch for each in statuses), default=None)
    moving = None if known is None else transfers_of(known)
    links = region_links.summarize(statuses)
    if as_json:
        entries = [node.as_json() for node in nodes]
        reported = {"cluster": name, "epoch": epoch, "nodes": entries, "transfers": _counts(moving)}
        between = {"region_links": [link._asdict() for link in links]} if links else {}
        injected = {"faults": [*map(asdict, faults)]} if faults else {}
        print(json.dumps(reported | between | injected, indent=2))
        return
    rows = [node.as_row() for node in nodes]
    columns, cut_off = [*_COLUMNS], set()
    if links and known:
        regions = {member.id: member.region or DEFAULT_REGION for member in known.members}
        columns.append("region")
        rows = [[*row, regions.get(row[0], "-")] for row in rows]
        reached = {each.region for each in statuses}
        cut_off = {node for node, region in regions.items() if region not in reached}
    terminal.table(columns, rows, right=_RIGHT, spare="epoch,pid,unproven,hints,conflicts")
    if links:
        print()
        terminal.table(_LINK_COLUMNS, [link.cells() for link in links], right="lag,sent")
        for what, todo in region_links.problems(statuses):
            print(f"\n{what}. {todo}")
    if terminal.is_terminal():
        up = sum(node.state == "up" for node in nodes)
        print(f"\ncluster {name}: {up} of {terminal.count(len(nodes), 'node')} up")
        # Whether the nodes of an unreachable region are running is unknown.
        for note in notes([node for node in nodes if node.id not in cut_off]):
            print(note)
        for note in placement_notes(known, nodes):
            print(note)
        for note in _reclaimable(statuses):
            print(note)
        if moving and not moving.is_over:
            print(f"rebalancing: {moving}")
        if scrub := scrub_note(statuses):
            print(scrub)
    else:  # A program reads the table, but the reasons must not be lost.
        for note in _refusals([node for node in nodes if node.state == "refusing"]):
            print(note, file=sys.stderr)
        for note in (*_problems(statuses), *placement_notes(known, nodes)):
            print(note, file=sys.stderr)
        for note in _reclaimable(statuses):
            print(note, file=sys.stderr)
    JobWarnings().show(statuses)


def _counts(moving: Transfers | None) -> dict[str, object] | None:
    if moving is None:
        return None
    return {
        "moving": moving.under_way,
        "waiting": len(moving.partitions) - moving.under_way,
        "copies": moving.copies,
        "paused": moving.is_paused,
        "joining": moving.joining,
        "leaving": moving.leaving,
    }


def notes(nodes: Sequence[Node]) -> list[str]:
    """Return the lines below the table that explain its states and hints."""
    lines = []
    for state, why in _STATES.items():
        if found := [node.id for node in nodes if node.state == state]:
            lines.append(f"{state} ({', '.join(found)}): {why}")
    lines += _refusals(nodes)
    lines += _problems([node.status for node in nodes if node.status])
    if hints := sum(node.status.pending_hints for node in nodes if node.status):
        what = terminal.count(hints, "write")
        lines.append(
            f"hints: {what} stored for nodes that were unreachable; `kvnode hints` shows details"
        )
    return lines


def scrub_note(statuses: Sequence[kv_pb2.Status]) -> str:
    """Return a line with the scrub's progress and its oldest full pass, or "" if it has neither."""
    running = [f"{x.node} at {int(100 * x.scrub.progress)}%" for x in statuses if x.scrub.running]
    parts = [listed(running, FEW)] if running else []
    if passed := [each for each in statuses if each.scrub.last_pass_ms]:
        ages_s = {x.node: max(0, x.wall_ms - x.scrub.last_pass_ms) / 1_000 for x in passed}
        oldest = max(ages_s, key=ages_s.__getitem__)
        parts.append(f"last full pass {elapsed(ages_s[oldest])} ago on {oldest}")
        if len(passed) > 1:
            parts[-1] += f", and since then on {terminal.count(len(passed) - 1, 'other node')}"
    never = [x.node for x in statuses if x.HasField("scrub") and not x.scrub.last_pass_ms]
    if parts and never:
        parts.append(f"no full pass yet on {listed(never, FEW)}")
    return f"scrub: {'; '.join(parts)}" if parts else ""


def placement_notes(known: kv_pb2.Topology | None, nodes: Sequence[Node]) -> list[str]:
    """Return lines for expelled members, and for partitions that lack a quorum or share racks.

    In a large cluster, the number of nodes that are down does not reveal whether a quorum is lost.
    """
    try:
        topology = decode_topology(known or kv_pb2.Topology())
    except (ValueError, AssertionError):  # No node has responded, or none has bootstrapped.
        return []
    lines = [f"{crowded}. {RACK_ADVICE}"] if (crowded := stuck_in_racks(topology)) else []
    if shared := shared_hosts(topology):
        lines.append(f"{shared.what}. `kvnode status --check` prints the commands that correct it.")
    lines += [
        f"expelled ({member.id}): it runs in memory and was away for too long, so the others no "
        "longer wait for it; when it returns, it discards its data and refills by itself"
        for member in topology.members
        if member.is_expelled
    ]
    running = {node.id for node in nodes if node.state not in ("down", "starting", "suspect")}
    live = {member.number for member in topology.members if member.id in running}
    reported = {node.id: node.status.unproven for node in nodes if node.status}
    unproven = {member.number: reported.get(member.id, ()) for member in topology.members}
    overlap = ReplicaOverlap.of(topology).without(unproven)
    if live and (lost := overlap.unavailable(live)):
        total = terminal.count(topology.partitions, "partition")
        names = [member.id for member in overlap.needed(live)]
        why = f", without {listed(names)}" if names else f". {overlap.quorum_advice(live)}"
        lines.append(f"no read quorum: {lost:,} of {total}{why}")
    return lines


def _problems(statuses: Sequence[kv_pb2.Status]) -> list[str]:
    """Return what is wrong with the nodes that respond, and with the links between them."""
    isolated = reachability.isolated(statuses)
    by_advice: dict[str, list[str]] = {}
    for each in ailments.describe(statuses):
        by_advice.setdefault(each.todo, []).append(each.what)
    return [
        *(f"{node} is running, but {why}" for node, why in isolated.items()),
        *reachability.broken_links(statuses),
        *(
            f"{each.node} is not ready: {each.why_not_ready}"
            for each in statuses
            if each.why_not_ready and not each.why
        ),
        *(".\n".join(found) + f". {todo}" for todo, found in by_advice.items()),
    ]


def _reclaimable(statuses: Sequence[kv_pb2.Status]) -> list[str]:
    """Return a line about the space that a compaction would free, unless there is hardly any."""
    found = [each for each in statuses if each.reclaimable_bytes >= _RECLAIMABLE_LEAST]
    found.sort(key=lambda each: -each.reclaimable_bytes)
    sizes = [f"{terminal.size(each.reclaimable_bytes)} on {each.node}" for each in found]
    return [f"reclaimable: {listed(sizes, FEW)}; `kvnode compact` frees it now"] if found else []


def _refusals(nodes: Sequence[Node]) -> list[str]:
    return [f"{node.id} is not accepting requests: {node.why}" for node in nodes if node.why]


def _by_directory(arguments: Arguments) -> tuple[str, list[Node]]:
    cluster = LocalCluster.open(arguments.data)
    answers, own = admin_rpc.statuses(cluster.addresses), target.own_id(arguments.data)
    is_copy = (
        any(isinstance(response, kv_pb2.Status) for response in answers.values())
        and cluster.is_copy()
    )
    nodes = []
    for node in cluster.nodes.values():
        response = answers[node.address]
        is_foreign = own and isinstance(response, kv_pb2.Status) and response.cluster_id != own
        if is_foreign or is_copy:
            response = admin_rpc.REFUSED  # The responding node does not belong to this directory.
        status = (
            response if isinstance(response, kv_pb2.Status) and response.node == node.id else None
        )
        running = node.process()
        pid = running.pid if running else (status.pid if status else None)
        state = "down" if pid is None else state_of(response, running.age_s() if running else 0.0)
        why = status.why if status else ""
        if running and response == admin_rpc.REFUSED and (why := node.why_not_ready() or ""):
            # A node opens its request port last, so it can be in this state for a long time.
            state = "starting"
        nodes.append(
            Node(id=node.id, address=node.address, pid=pid, state=state, status=status, why=why)
        )
    return cluster.name, nodes


def _by_seeds(arguments: Arguments) -> tuple[str, list[Node]]:
    known = admin_rpc.topology(arguments.seeds)
    if known is None:
        raise CommandError(target.no_topology_message(arguments))
    answers = admin_rpc.statuses(member.address for member in known.members)
    nodes = []
    for member in known.members:
        response = answers[member.address]
        if isinstance(response, kv_pb2.Status) and (
            response.cluster_id != known.cluster_id or response.node != member.id
        ):
            response = admin_rpc.REFUSED  # Another node has the member's address.
        status = response if isinstance(response, kv_pb2.Status) else None
        state = "down" if response == admin_rpc.REFUSED else state_of(response, STARTING_S)
        pid, why = (status.pid, status.why) if status else (None, "")
        nodes.append(
            Node(id=member.id, address=member.address, pid=pid, state=state, status=status, why=why)
        )
    return known.name, nodes


def state_of(response: kv_pb2.Status | str, age_s: float) -> str:
    """Return the state of a node with a running process, given its status or the call's error."""
    if isinstance(response, kv_pb2.Status):
        return response.state if response.state in _REPORTED_STATES else "suspect"
    return "starting" if response == admin_rpc.REFUSED and age_s < STARTING_S else "suspect"


def mark_isolated(nodes: Sequence[Node]) -> list[Node]:
    """Mark a node as suspect if it reports "up" but is cut off from the other nodes."""
    isolated = reachability.isolated([node.status for node in nodes if node.status])
    return [replace(node, state="suspect") if node.id in isolated else node for node in nodes]


# ---- ring ------------------------------------------------------------------------------------


def ring(arguments: Arguments) -> int:
    """Show how partitions are assigned to nodes."""
    known = target.topology(arguments)
    ring_picture.show(ring_picture.ring_of(known))
    show_groups(decode_topology(known))
    return 0


def show_groups(topology: Topology) -> None:
    """Print the placement groups if there are several, and the failures that stop a quorum."""
    lists, default = topology.owner_numbers, topology.keyspace("default")
    n = default.n if default else topology.replicas
    names = {member.number: member.id for member in topology.members}
    print()
    if groups := default_groups(topology, lists):
        index_of = {number: index for index, group in enumerate(groups) for number in group}
        held = Counter(at for owners in lists for at in {*map(index_of.get, owners[:n])})
        rows = [
            [str(index + 1), " ".join(names[number] for number in group), f"{held[index]:,}"]
            for index, group in enumerate(groups)
        ]
        terminal.table(["group", "nodes", "partitions"], rows, right="partitions")
        print("\nIn the default keyspace, all of a region's replicas of a key lie in one group.")
        if larger := [each.name for each in topology.keyspaces if each.n > n]:
            print(f"The further replicas of {listed(larger, FEW)} may lie in another group.")
    elif len(topology.members) >= 2 * n and not topology.is_multi_region:
        print("All nodes form one group. `kvnode regroup` splits it where racks and weights allow.")
    print(f"{fatal_failures(topology, lists)}.")
    if crowded := stuck_in_racks(topology):
        print(f"{crowded}. {RACK_ADVICE}")
