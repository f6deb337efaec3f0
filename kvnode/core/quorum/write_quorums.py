"""Counts a write's acknowledgements towards its quorums (kvnode.core.ring.quorums).

Normally a write needs w of the key's replicas. While the key's partition moves, the partition has
an old and a new preference list, and a write needs w replicas of each (a joint quorum). The same
holds while the key's keyspace changes n or w, with a separate w for each list. A node in both lists
counts in both. A `local` write is also sent to remote replicas, which count in no quorum.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kvnode.core.messages import NodeNumber
from kvnode.core.ring.quorums import Quorum

JointQuorum = tuple[Quorum, ...]
"""The quorums that a write must all meet. The tuple is empty if any w replicas are enough."""


def lacking(joint: JointQuorum, slots: Collection[NodeNumber], w: int) -> int:
    """Return how many more replicas a write needs, in addition to those in `slots`, to meet its
    quorum.

    For a joint quorum, this is the largest shortfall in any of its preference lists.
    """
    if not joint:
        return max(0, w - len(slots))
    most = 0
    for quorum in joint:
        most = max(most, quorum.needed - quorum.count(slots))
    return most


def progress(joint: JointQuorum, slots: Collection[NodeNumber], w: int) -> str:
    """Return a text such as "1 of 2" for the quorum with the largest shortfall."""
    quorums = joint or (Quorum(tuple(slots), w),)
    worst = max(quorums, key=lambda each: each.needed - each.count(slots))
    return f"{min(worst.count(slots), worst.needed)} of {worst.needed}"


def is_counted(joint: JointQuorum, replica: NodeNumber) -> bool:
    """Return whether a replica's acknowledgement counts in any quorum."""
    return not joint or any(replica in each.nodes for each in joint)


def by_need(joint: JointQuorum, holders: Sequence[NodeNumber]) -> Sequence[NodeNumber]:
    """Return the replicas in the order in which they get fallback nodes, which may be too few for
    all.

    Replicas that are in every preference list of the joint quorum come first.
    """
    if not joint:
        return holders
    return sorted(holders, key=lambda node: not all(node in each.nodes for each in joint))
