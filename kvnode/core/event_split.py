"""Which of a turn's events can be decided now, and which wait for what is stored of them.

An event of many operations needs not wait as a whole: each operation is heard as if its frame had
come late or had been shorter. Of a slice of the store its beginning is heard, as if the scan had
ended there: whoever walks goes on from its last entry.

Laws: each operation is in exactly one part, and both parts keep the order; what needs nothing never
waits; only a slice whose first entry has to wait does so. That one frame's operations are then
heard in several turns changes nothing for the core, which takes frames in any order anyway:
tests/sim parts its turns by chance.
Tests: tests/unit/core/test_event_split.py.
Left out: for what they wait: for the disk (kvnode.runtime.disk.cold_reads), or for a turn that has
room (kvnode.core.backlog).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvnode.core.background_messages import BackgroundRequests
from kvnode.core.messages import ClientOps, Event, PeerReplies, PeerRequests, Scanned


def split(
    events: Iterable[Event], waits: Callable[[Event], bool]
) -> tuple[list[Event], list[Event]]:
    """Return what can be decided now, and what has to wait.

    Args:
        events: of one turn.
        waits: says whether something that an event needs is not there. Cost: called once for each
            event, and for each operation of those that wait.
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
    """Return an event as one for each of its operations, or entries."""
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
    # The event itself, if it is one: who waits is known by it.
    return ones if len(ones) > 1 else [event]


def _beginning(event: Scanned, waits: Callable[[Event], bool]) -> Scanned | None:
    """Return a slice up to the first entry that has to wait; None: that is its first one."""
    ready = next(at for at, one in enumerate(pieces(event)) if waits(one))
    return Scanned(event.id, (event.pairs or [])[:ready], is_cut=True) if ready else None
