"""The quorums that a write must meet.

Normally a write needs w of the key's replicas. While the key's partition moves, it has two
preference lists, and a write needs w replicas of each (a joint quorum). The same holds while its
keyspace changes n or w, with a separate w for each list. A node in both lists counts in both.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from kvnode.core.messages import NodeNumber


class WriteQuorum(NamedTuple):
    """A preference list, and how many of its replicas must acknowledge a write."""

    nodes: tuple[NodeNumber, ...]
    w: int


JointQuorum = tuple[WriteQuorum, ...]
"""All quorums that a write must meet. It is empty in the normal case of a single list."""


def lacking(joint: JointQuorum, slots: Collection[NodeNumber], w: int) -> int:
    """Return how many more replicas are needed besides `slots`, in the list that lacks the most."""
    if not joint:
        return max(0, w - len(slots))
    return max(0, *(each.w - sum(node in slots for node in each.nodes) for each in joint))


def by_need(joint: JointQuorum, holders: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
    """Return the replicas in the order in which they get fallback nodes, in case those are scarce.

    Replicas that count in every list come first.
    """
    if not joint:
        return holders
    return sorted(holders, key=lambda node: not all(node in each.nodes for each in joint))
