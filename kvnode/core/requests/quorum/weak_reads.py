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
from typing import NamedTuple

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.requests.quorum.replies import ReadReplies


class NextStep(NamedTuple):
    """Whether a read goes on waiting before its weak responses count, and whom it asks now."""

    must_wait: bool
    ask: Sequence[NodeNumber] = ()


class WeakQuorum:
    """The progress of one read through the steps above."""

    __slots__ = ("_has_asked_again", "asked_again", "until_us")

    def __init__(self, until_us: Instant) -> None:
        self.until_us = until_us
        """When the read stops waiting, and counts the weak responses."""
        self.asked_again: set[NodeNumber] = set()
        """The replicas whose second response is outstanding."""
        self._has_asked_again = False

    def next_step(
        self,
        replies: ReadReplies,
        r: int,
        *,
        replicas: Sequence[NodeNumber],
        fallbacks: Callable[[], Sequence[NodeNumber]],
        contacted: Sequence[NodeNumber],
    ) -> NextStep:
        """Return what the read does next.

        Args:
            replies: The responses so far.
            r: The read's quorum.
            replicas: The replicas that are reachable and not suspected.
            fallbacks: Returns the same for the fallback nodes.
            contacted: The nodes that have been asked.
        """
        awaited = [node for node in replicas if not replies.has(node)]
        spare: Sequence[NodeNumber] = ()
        if replies.strong + len(awaited) < r:
            spare = fallbacks()
            awaited += [node for node in spare if not replies.has(node)]
        if awaited:
            return NextStep(must_wait=True, ask=[x for x in awaited if x not in contacted])
        if spare and not self._has_asked_again:
            behind = [node for node in replicas if replies.is_behind(node)]
            self._has_asked_again, self.asked_again = True, {*behind}
            return NextStep(must_wait=bool(behind), ask=behind)
        return NextStep(must_wait=not self.asked_again.isdisjoint(replicas))
