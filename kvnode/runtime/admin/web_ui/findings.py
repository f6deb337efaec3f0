"""What a person has to know of the cluster now, most urgent first, each with what to do.

    now    clients notice: some of what they ask fails
    soon   nobody notices yet, and nothing will mend it by itself
    none   it goes by itself; said so that nobody wonders

Laws: what a healthy cluster does by itself is no finding; every finding names a next step, and none
that destroys data comes without its condition.
Tests: tests/unit/runtime/admin/web_ui/test_findings.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from kvnode.core.ring.topology import Member
from kvnode.runtime.admin.web_ui.headroom import FULL, FailureImpact
from kvnode.runtime.admin.web_ui.snapshot import (
    DOWN,
    SILENT,
    UNHEARD,
    ClusterSnapshot,
    OperationRates,
)
from kvnode.runtime.settings.toml import is_loopback
from kvproto import failed_jobs
from kvproto.formatting import count, listed, size

_FAILING = 0.01
"""Of all operations: fewer are what clients try again."""
_DISK = 0.1
_MEMORY = 0.05
_CERTIFICATE_S = 14 * 86_400


class Urgency(StrEnum):
    """How soon somebody must act."""

    NOW = "now"
    SOON = "soon"
    NONE = "none"


class Finding(NamedTuple):
    """One thing to know."""

    urgency: Urgency
    what: str
    todo: str


def findings(seen: ClusterSnapshot) -> list[Finding]:
    """Return all that there is to know, most urgent first."""
    checks = (_clients, _away, _refusing, _failed_jobs, _short, _by_itself)
    found = [each for check in checks for each in check(seen)]
    return sorted(found, key=lambda each: [*Urgency].index(each.urgency))


def headline(seen: ClusterSnapshot, found: list[Finding]) -> tuple[Urgency, str, str]:
    """Return how it is on the whole: the urgency, and a title with a line below it."""
    urgency = found[0].urgency if found else Urgency.NONE
    soon = sum(each.urgency is Urgency.SOON for each in found)
    titles = {
        Urgency.NOW: "Clients notice: act now",
        Urgency.SOON: f"Clients are served; {count(soon, 'thing')} to do",
        Urgency.NONE: "All is well",
    }
    up = len(seen.members_in("up", "unproven"))
    text = f"{up} of {count(len(seen.topology.members), 'node')} up"
    return urgency, titles[urgency], f"{text}. {_next(seen)}" if seen.falls else text


def _next(seen: ClusterSnapshot) -> str:
    """Say what the next failure means."""
    fall, name = seen.falls[0], _who(seen, seen.falls[0])
    if not fall.busiest:
        return f"If {name} dies, nobody is left"
    if fall.unread > seen.unread:
        return f"If {name} dies now, some keys cannot be read"
    if fall.load > FULL:
        return f"If {name} dies now, the others have too much to do"
    return f"If {name}, the busiest, dies now, the others carry on"


# ---- what clients notice -------------------------------------------------------------------------


def _clients(seen: ClusterSnapshot) -> Iterator[Finding]:
    if seen.unread:
        names = listed([each.id for each in seen.members_in(DOWN, SILENT, UNHEARD, "starting")])
        parts = f"{count(seen.unread)} of {count(seen.topology.partitions, 'partition')}"
        todo = f"Start {names} first: they have the copies that reads lack."
        yield Finding(Urgency.NOW, f"{parts} cannot be read", todo)
    done = OperationRates.together(seen.work.values())
    failed = done.failures
    if done.per_s and sum(failed.values()) > _FAILING * done.per_s:
        most = max(failed, key=lambda what: failed[what])
        share = f"{sum(failed.values()) / done.per_s:.0%}"
        todo = _TODO.get(most, "See the log of the nodes for lines with `alarm`.")
        what = f"{share} of operations fail, mostly as {most.replace('_', ' ')}"
        yield Finding(Urgency.NOW, what, todo)


_AWAY = "Start the nodes that are away."
_LESS = "Add nodes (`kvnode add`), or have clients ask less at a time."
_TODO = {
    "unavailable": _AWAY,
    "uncertain": _AWAY,
    "timeout": "Look below for a node whose load or disk stands out.",
    "overloaded": _LESS,
    "storage_full": "Give the nodes larger disks, add nodes, or delete keys.",
}
"""By the error of most."""


# ---- nodes ---------------------------------------------------------------------------------------


def _away(seen: ClusterSnapshot) -> Iterator[Finding]:
    for member in seen.members_in(DOWN):
        lost = f"kvnode replace {member.id} NEW HOST:PORT --lost"
        todo = f"{_start(member)} Only if its disk is lost for good: `{lost}`."
        yield Finding(Urgency.SOON, f"{member.id} is down; the others serve its keys", todo)
    for member in seen.members_in(SILENT):
        todo = "Its machine hangs, or the network does. If it stays so, start the node anew."
        yield Finding(Urgency.SOON, f"{member.id} does not answer", todo)
    for member in seen.members_in(UNHEARD):
        todo = f"Look for what keeps other machines from reaching {member.address}."
        yield Finding(Urgency.SOON, f"No other node hears {member.id}", todo)


def _start(member: Member) -> str:
    if is_loopback(member.address.rpartition(":")[0]):
        return f"Start it again: `kvnode start {member.id}`."
    return f"Start it again on its machine, {member.address.rpartition(':')[0]}."


def _refusing(seen: ClusterSnapshot) -> Iterator[Finding]:
    for member in seen.members_in("refusing"):
        why = seen.living[member.number].status.why
        todo = "Once that is over it takes requests again by itself."
        yield Finding(Urgency.SOON, f"{member.id} takes no requests: {why}", todo)


def _failed_jobs(seen: ClusterSnapshot) -> Iterator[Finding]:
    for work in seen.living.values():
        for failed in work.status.failed_jobs:
            what = failed_jobs.describe(work.status.node, failed)
            yield Finding(Urgency.SOON, what, failed_jobs.ADVICE)


# ---- what runs out -------------------------------------------------------------------------------


def _short(seen: ClusterSnapshot) -> Iterator[Finding]:
    for fall in seen.falls[:1]:
        if fall.busiest and fall.load > FULL:
            what = f"No headroom: if {_who(seen, fall)} dies now, {_after(seen, fall)}"
            yield Finding(Urgency.SOON, what, _LESS)
    for work in seen.living.values():
        status = work.status
        name, whole = status.node, status.bytes + status.free_bytes
        if status.free_bytes and status.free_bytes < _DISK * whole:
            what = f"{name} has {size(status.free_bytes)} of disk left, and takes no writes without"
            yield Finding(Urgency.SOON, what, _TODO["storage_full"])
        if work.HasField("certificate_s") and work.certificate_s < _CERTIFICATE_S:
            days = max(0, work.certificate_s) // 86_400
            todo = "Run `kvnode certs` where the authority is, and copy the new files there."
            what = f"The certificate of {name} ends in {count(days, 'day')}"
            yield Finding(Urgency.SOON, what, todo)
        free = work.free_memory_bytes
        if free and free < _MEMORY * (free + work.memory_bytes):
            what = f"The machine of {name} has {size(free)} of memory left"
            todo = "The system may kill the node. See what else takes memory there."
            yield Finding(Urgency.SOON, what, todo)


def _who(seen: ClusterSnapshot, fall: FailureImpact) -> str:
    if fall.rack:
        return f"rack {fall.rack}"
    member = seen.topology.by_number(fall.nodes[0])
    return "a node" if member is None else member.id


def _after(seen: ClusterSnapshot, fall: FailureImpact) -> str:
    member = seen.topology.by_number(fall.busiest)
    assert member is not None
    return f"{member.id} gets {fall.load:.0%} of what it can do"


# ---- what goes by itself -------------------------------------------------------------------------


def _by_itself(seen: ClusterSnapshot) -> Iterator[Finding]:
    nothing = "Nothing to do: it ends by itself."
    if starting := seen.members_in("starting"):
        names = listed([each.id for each in starting])
        yield Finding(Urgency.NONE, f"{names} {_be(starting)} starting", nothing)
    if comparing := seen.members_in("unproven"):
        names = listed([each.id for each in comparing])
        what = f"{names} {_be(comparing)} comparing copies with the others"
        yield Finding(Urgency.NONE, what, "Nothing to do. Until then reads do without.")
    versions = {work.status.version for work in seen.living.values()}
    if len(versions) > 1:
        what = f"Nodes run different versions: {listed(sorted(versions))}"
        yield Finding(Urgency.NONE, what, "Upgrade the others soon: changes wait for that.")


def _be(members: list[Member]) -> str:
    return "is" if len(members) == 1 else "are"
