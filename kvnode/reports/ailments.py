"""Describes what is wrong with the nodes that half work, for `kvnode status` and the web UI.

Each node diagnoses itself (kvnode.runtime.admin.diagnosis). A bad link is reported from both ends,
so those reports are combined to name the node that the links have in common.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from kvnode.core.constants import LOSS_ADVICE
from kvproto import kv_pb2
from kvproto.text.formatting import FEW, count, listed

FULL_DISK, SLOW_DISK, STARVED = "full_disk", "slow_disk", "starved"
STALLING_DISK, SLOW_LINK, CATCHING_UP = "stalling_disk", "slow_link", "catching_up"
SKEWED_CLOCK, LOST_VOTE, LOST_DATA = "skewed_clock", "lost_vote", "lost_data"

_ADVICE = {
    FULL_DISK: "Free some space, give the node more, add nodes, or delete keys.",
    SLOW_DISK: "Check the disk, and what else uses it.",
    STALLING_DISK: "Check the disk, what else uses it, and any limit on its I/O.",
    STARVED: "Check its CPU quota, and whether its machine is overloaded or swapping.",
    SKEWED_CLOCK: "Check the time synchronization (NTP) of these nodes, since TTLs depend on it.",
    SLOW_LINK: "Check the network for packet loss, and the nodes for overload.",
    LOST_VOTE: "Run `kvnode recover`. Until then, cluster changes and conditional calls can fail.",
    LOST_DATA: f"Reads that find nothing there fail. {LOSS_ADVICE}.",
    CATCHING_UP: "No action is needed.",
}
KINDS = tuple(_ADVICE)


class Description(NamedTuple):
    """One ailment, as a sentence that names the node, and the advice for it."""

    kind: str
    node: str
    what: str
    todo: str


def nodes_with(kind: str, statuses: Sequence[kv_pb2.Status]) -> set[str]:
    """Return the nodes that report an ailment of this kind."""
    return {each.node for each in statuses if any(x.kind == kind for x in each.ailments)}


def losses_in(statuses: Sequence[kv_pb2.Status]) -> dict[str, set[int]]:
    """Return the partitions that have a lost range on any of the nodes, by keyspace."""
    losses: dict[str, set[int]] = {}
    for loss in (each for status in statuses for each in status.losses):
        losses.setdefault(loss.keyspace, set()).update(loss.partitions)
    return losses


def lost_keys(losses: Mapping[str, Collection[int]]) -> str:
    """Describe the keys that may have been lost, given their partitions by keyspace."""
    places = [f"{count(len(each), 'partition')} of {name}" for name, each in sorted(losses.items())]
    return f"keys in {listed(places, FEW)}, which disk damage has destroyed on all replicas"


def with_stalling_disk(statuses: Sequence[kv_pb2.Status]) -> set[str]:
    """Return the nodes whose disks keep stalling.

    Such a node drops its connections and misses writes at each stall. Its peers also distrust it
    for a while afterwards. None of that is a separate problem.
    """
    return nodes_with(STALLING_DISK, statuses)


def advice_for_stuck(status: kv_pb2.Status) -> str:
    """Return what to do for an unproven node while other nodes are down, and otherwise ""."""
    down = [peer.node for peer in status.peers if peer.state == "down"]
    is_starting_empty = status.state == "starting" and status.unproven_partitions
    if not (down and (status.state == "unproven" or is_starting_empty)):
        return ""
    return (
        f"That may not finish without {listed(down, FEW)}, and reads can fail until it does. Start "
        "the nodes that are down. Only if a node is permanently lost, run `kvnode remove ID "
        "--lost`, or `kvnode recover` if that finds no majority."
    )


def describe(statuses: Sequence[kv_pb2.Status]) -> Iterator[Description]:
    """Describe the ailments in the nodes' statuses."""
    links: set[frozenset[str]] = set()
    starved, stalling = set(), with_stalling_disk(statuses)
    if losses := losses_in(statuses):
        what = f"the cluster may lack {lost_keys(losses)}"
        yield Description(LOST_DATA, statuses[0].node, what, _ADVICE[LOST_DATA])
    for status in statuses:
        for each in status.ailments:
            if each.kind == LOST_DATA:
                continue
            if each.kind == SLOW_LINK:
                links.add(frozenset((status.node, each.peer)))
                continue
            if each.kind == CATCHING_UP and status.node in stalling:
                continue
            if each.kind == STARVED:
                starved.add(status.node)
            todo = _ADVICE.get(each.kind, "")
            if each.kind == CATCHING_UP:
                todo = advice_for_stuck(status) or todo
            yield Description(each.kind, status.node, f"{status.node} {each.text}", todo)
    links = {link for link in links if link.isdisjoint(starved | stalling)}  # Their cause is known.
    while links:
        ends = sorted(node for link in links for node in link)
        node = max(ends, key=ends.count)
        peers = sorted(peer for link in links if node in link for peer in link - {node})
        links = {link for link in links if node not in link}
        what = f"{node} has a slow or lossy connection to {listed(peers)}"
        yield Description(SLOW_LINK, node, what, _ADVICE[SLOW_LINK])
