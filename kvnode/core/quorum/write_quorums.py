"""The quorums that a write must meet.

Normally a write needs w of the key's replicas. While the key's partition moves, the partition has
an old and a new preference list, and a write needs w replicas of each (a joint quorum). The same
holds while the key's keyspace changes n or w, with a separate w for each list. A node in both lists
counts in both.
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
"""The quorums that a write must all meet while its partition moves or its keyspace's n or w
changes. The tuple is empty in the normal case of a single preference list.
"""


def lacking(joint: JointQuorum, slots: Collection[NodeNumber], w: int) -> int:
    """Return how many more replicas a write needs, in addition to those in `slots`, to meet its
    quorum.

    For a joint quorum, this is the largest shortfall in any of its preference lists.
    """
    if not joint:
        return max(0, w - len(slots))
    return max(0, *(each.w - sum(node in slots for node in each.nodes) for each in joint))


def by_need(joint: JointQuorum, holders: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
    """Return the replicas in the order in which they get fallback nodes, which may be too few for
    all.

    Replicas that are in every preference list of the joint quorum come first.
    """
    if not joint:
        return holders
    return sorted(holders, key=lambda node: not all(node in each.nodes for each in joint))
