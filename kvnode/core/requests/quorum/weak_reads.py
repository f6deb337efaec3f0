"""Decides whom a read must still ask if its quorum depends on weak responses.

A response is *weak* if it comes from a fallback node, or from a replica that is behind, which means
that another node may hold hints for it. Such responses count last:

1. The read asks the other replicas, and ends as soon as r responses are not weak.
2. If too few remain, it asks the fallback nodes for their hints.
3. It then asks the replicas that are behind again. A hint that was missing in step 2 because it had
   just been delivered is on its replica by now.

The read waits for no suspected node, and for the others only a limited time. These steps can
therefore delay a read, but never fail it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.requests.quorum.replies import ReadReplies


class WeakQuorum:
    """The progress of one read through the steps above."""

    __slots__ = ("_has_asked_again", "asked_again", "until_us")

    def __init__(self, until_us: Instant) -> None:
        self.until_us = until_us
        """When the read stops waiting, and counts the weak responses."""
        self.asked_again: set[NodeNumber] = set()
        """The replicas whose second response is outstanding."""
        self._has_asked_again = False

    def next_requests(
        self,
        replies: ReadReplies,
        r: int,
        *,
        replicas: Sequence[NodeNumber],
        fallbacks: Callable[[], Sequence[NodeNumber]],
        contacted: Sequence[NodeNumber],
    ) -> list[NodeNumber] | None:
        """Return the nodes to ask now, or None once the weak responses may count.

        Args:
            replies: The responses so far.
            r: The read's quorum.
            replicas: The replicas that are reachable and not suspected.
            fallbacks: Returns the same for the fallback nodes.
            contacted: The nodes that have been asked.
        """
        awaited = [node for node in replicas if not replies.has(node)]
        if replies.strong + len(awaited) >= r:
            return [node for node in awaited if node not in contacted]
        spare = fallbacks()
        if awaited := awaited + [node for node in spare if not replies.has(node)]:
            return [node for node in awaited if node not in contacted]
        if spare and not self._has_asked_again:
            behind = [node for node in replicas if replies.is_behind(node)]
            self._has_asked_again, self.asked_again = True, {*behind}
            return behind or None
        return None if self.asked_again.isdisjoint(replicas) else []
