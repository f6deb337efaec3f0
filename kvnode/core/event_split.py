"""Splits a batch of events into those that can be handled now and those that must wait for data.

An operation waits if its record must come from the disk (kvnode.runtime.disk.cold_reads), or if
this iteration of the node's loop has reached its read limit (kvnode.core.backlog). The other
operations of the same event need not wait with it. The core accepts frames in any order, so it
makes no difference that one frame's operations are handled in several iterations.

The result of a scan is cut before the first entry that must wait, as if the scan had ended there.
The component that requested the scan continues after the last entry.

Invariants:
- Each operation is in exactly one of the two parts, and both parts keep the order.
- An operation that needs no data never waits.
- A scan's result waits only if its first entry must.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvnode.core.background_messages import BackgroundRequests
from kvnode.core.messages import ClientOps, Event, PeerReplies, PeerRequests, Scanned


def split(
    events: Iterable[Event], waits: Callable[[Event], bool]
) -> tuple[list[Event], list[Event]]:
    """Return the events that can be handled now, and those that must wait.

    Args:
        events: The events of one turn.
        waits: Returns whether data that an event needs is missing. It is called once for each
            event, and once for each operation of an event that waits.
    """
    now: list[Event] = []
    later: list[Event] = []
    for event in events:
        if not waits(event):
            now.append(event)
        elif isinstance(event, Scanned):
            beginning = _beginning(event, waits)
            (now if beginning else later).append(beginning or event)
        else:
            for piece in pieces(event):
                (later if waits(piece) else now).append(piece)
    return now, later


def pieces(event: Event) -> list[Event]:
    """Split an event into smaller events that each hold one operation or one scanned entry."""
    match event:
        case ClientOps(session, gets, puts, digests):
            ones: list[Event] = [ClientOps(session, (get,), ()) for get in gets]
            ones += [ClientOps(session, (), (), (digest,)) for digest in digests]
            ones += [ClientOps(session, (), (put,)) for put in puts]
        case PeerRequests(sender, writes, reads, forwards):
            epoch = event.epoch
            ones = [PeerRequests(sender, writes=(write,), epoch=epoch) for write in writes]
            ones += [PeerRequests(sender, reads=(read,), epoch=epoch) for read in reads]
            ones += [PeerRequests(sender, forwards=(put,), epoch=epoch) for put in forwards]
        case PeerReplies(sender, writes, reads, forwards):
            ones = [PeerReplies(sender, writes=(write,)) for write in writes]
            ones += [PeerReplies(sender, reads=(read,)) for read in reads]
            ones += [PeerReplies(sender, forwards=(result,)) for result in forwards]
        case BackgroundRequests(sender, requests):
            ones = [BackgroundRequests(sender, (request,)) for request in requests]
        case Scanned(number, pairs) if pairs:
            ones = [Scanned(number, [pair], is_cut=True) for pair in pairs]
        case _:
            return [event]
    # Return an event with a single operation unchanged, because callers recognize waiting events by
    # object identity.
    return ones if len(ones) > 1 else [event]


def _beginning(event: Scanned, waits: Callable[[Event], bool]) -> Scanned | None:
    """Return a scan's result up to the first entry that must wait for data, or None if the very
    first entry must wait.
    """
    ready = next(at for at, one in enumerate(pieces(event)) if waits(one))
    return Scanned(event.id, (event.pairs or [])[:ready], is_cut=True) if ready else None
