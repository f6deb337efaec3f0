"""Groups peer messages into events for the core, and limits how many are handled in one batch.

Each message goes into exactly one event, and messages of one kind keep their order.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvnode.core.constants import TURN_OPERATIONS
from kvnode.core.messages.background import (
    SETTLE_REQUESTS,
    SETTLE_RESPONSES,
    BackgroundRequests,
    BackgroundResponses,
)
from kvnode.core.messages.events import (
    ClientOps,
    ClientWrite,
    Event,
    Failure,
    NodeNumber,
    PeerBallots,
    PeerMessage,
    PeerReplies,
    PeerRequests,
    PeerStatus,
    PutResult,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Resume,
)
from kvnode.core.messages.journal import JournalRequest, JournalResponse, JournalWake
from kvnode.core.messages.scans import SliceRequest, SliceResponse
from kvnode.core.ring.ballots import Ballot
from kvnode.core.ring.member_status import MemberStatus

_REQUESTS = (ReplicaWrite, ReplicaRead, ClientWrite)
"""The message types of requests from peers, in the order of the fields of `PeerRequests`."""
_ACKS = {ReplicaWriteReply}
_REPLIES = (ReplicaWriteReply, ReplicaReadReply, PutResult, Failure)
_BACKGROUND_REQUESTS = (*SETTLE_REQUESTS, SliceRequest, JournalRequest)
_BACKGROUND_RESPONSES = (*SETTLE_RESPONSES, SliceResponse, JournalResponse, JournalWake)


def size_of(event: Any) -> int:  # any Event; mypy is slow on such a large union
    """Return the number of operations in an event."""
    kind = type(event)
    if kind is ClientOps:
        return len(event.gets) + len(event.puts) + len(event.digests)
    if kind is PeerRequests or kind is PeerReplies:
        return len(event.writes) + len(event.reads) + len(event.forwards)
    if kind is Resume:
        return max(1, len(event.keys))
    return 1


def split_for_turn(events: list[Event]) -> tuple[list[Event], list[Event]]:
    """Split queued events into the next batch to handle, with at least one event, and the rest."""
    size = 0
    for count, event in enumerate(events[:-1], 1):
        size += size_of(event)
        if size >= TURN_OPERATIONS:
            return events[:count], events[count:]
    return events, []


def as_events(sender: NodeNumber, messages: Iterable[PeerMessage]) -> list[Event]:
    """Convert the messages from one node into the events that their receiver handles."""
    boxes: dict[type, list[Any]] = {}
    for message in messages:
        boxes.setdefault(type(message), []).append(message)
    if boxes.keys() == _ACKS:  # the usual case for a node's messages to itself
        return [PeerReplies(sender, boxes[ReplicaWriteReply])]
    events: list[Event] = []
    if not boxes.keys().isdisjoint(_REQUESTS):
        writes, reads, forwards = (boxes.get(kind, ()) for kind in _REQUESTS)
        events.append(PeerRequests(sender, writes, reads, forwards))
    if not boxes.keys().isdisjoint(_REPLIES):
        results = [*boxes.get(PutResult, ()), *boxes.get(Failure, ())]
        events.append(
            PeerReplies(
                sender,
                boxes.get(ReplicaWriteReply, ()),
                boxes.get(ReplicaReadReply, ()),
                results,
            )
        )
    if requests := [one for kind in _BACKGROUND_REQUESTS for one in boxes.get(kind, ())]:
        events.append(BackgroundRequests(sender, requests))
    if responses := [one for kind in _BACKGROUND_RESPONSES for one in boxes.get(kind, ())]:
        events.append(BackgroundResponses(sender, responses))
    if ballots := boxes.get(Ballot):
        events.append(PeerBallots(sender, ballots))
    events += [PeerStatus(sender, status) for status in boxes.get(MemberStatus, ())]
    return events
