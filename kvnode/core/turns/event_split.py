"""Splits a batch of events into those that can be handled now and those that must wait for data.

An operation waits if its record must come from the disk (kvnode.runtime.disk.cold_reads), or if
this iteration of the node's loop has reached its read limit (kvnode.core.turns.backlog). The other
operations of the same event need not wait with it. The core accepts frames in any order, so it
makes no difference that one frame's operations are handled in several iterations.

The keys that a task fetches are cut before the first one that must wait. The task then fetches the
rest again.

Invariants:
- Each operation is in exactly one of the two parts, and both parts keep the order.
- The writes of a commit count as one operation (kvnode.core.base.commits).
- An operation that needs no data never waits.
- A task waits only if its first key must.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from kvnode.core.base.commits import units
from kvnode.core.messages.background import BackgroundRequests
from kvnode.core.messages.events import ClientOps, Event, PeerReplies, PeerRequests, Resume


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
        elif isinstance(event, Resume):
            beginning = _beginning(event, waits)
            (now if beginning else later).append(beginning or event)
        else:
            for piece in pieces(event):
                (later if waits(piece) else now).append(piece)
    return now, later


def pieces(event: Event) -> list[Event]:
    """Split an event into smaller events that each hold one operation, commit or fetched key."""
    match event:
        case ClientOps(session, gets, puts, digests):
            ones: list[Event] = [ClientOps(session, (get,), ()) for get in gets]
            ones += [ClientOps(session, (), (), (digest,)) for digest in digests]
            ones += [ClientOps(session, (), tuple(unit)) for unit in units(puts)]
        case PeerRequests(sender, writes, reads, forwards):
            ones = [PeerRequests(sender, writes=tuple(unit)) for unit in units(writes)]
            ones += [PeerRequests(sender, reads=(read,)) for read in reads]
            ones += [PeerRequests(sender, forwards=tuple(unit)) for unit in units(forwards)]
        case PeerReplies(sender, writes, reads, forwards):
            ones = [PeerReplies(sender, writes=(write,)) for write in writes]
            ones += [PeerReplies(sender, reads=(read,)) for read in reads]
            ones += [PeerReplies(sender, forwards=(result,)) for result in forwards]
        case BackgroundRequests(sender, requests):
            ones = [BackgroundRequests(sender, (request,)) for request in requests]
        case Resume():
            ones = [_part(event, at, at + 1) for at in range(len(event.keys))]
        case _:
            return [event]
    # Return an event with a single operation unchanged, because callers recognize waiting events by
    # object identity.
    return ones if len(ones) > 1 else [event]


def _beginning(event: Resume, waits: Callable[[Event], bool]) -> Resume | None:
    """Return the event with its keys before the first that must wait, or None without any."""
    ready = next(at for at, one in enumerate(pieces(event)) if waits(one))
    return _part(event, 0, ready) if ready else None


def _part(event: Resume, start: int, end: int) -> Resume:
    return replace(event, keys=event.keys[start:end], incoming=event.incoming[start:end])
