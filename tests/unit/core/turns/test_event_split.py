"""Tests for splitting events into parts that can run now and parts that wait for their data."""

from __future__ import annotations

from typing import Any

from kvnode.core.keys import encode_key
from kvnode.core.messages.background import BackgroundRequests, StateRequest
from kvnode.core.messages.events import (
    ClientOps,
    Event,
    Instant,
    PeerReplies,
    PeerRequests,
    PeerUp,
    ReplicaRead,
    ReplicaReadReply,
    Resume,
    SessionId,
    Status,
)
from kvnode.core.turns.event_split import pieces, split
from tests.unit.core.builders import KEY, get, put, record, replica_write, version

MISSING = encode_key("default", b"missing")
MISSING_ID = 7


def waits(event: Event) -> bool:
    """Return whether the event refers to a key that has not been fetched."""
    match event:
        case ClientOps(_, gets, puts):
            return MISSING in [one.key for one in (*gets, *puts)]
        case PeerRequests(_, writes, reads, forwards):
            return MISSING in [one.key for one in (*writes, *reads, *forwards)]
        case PeerReplies(_, _, reads, _):
            return MISSING_ID in [one.id for one in reads]
        case BackgroundRequests(_, requests):
            return MISSING in [
                request.key for request in requests if isinstance(request, StateRequest)
            ]
        case Resume(_, keys):
            return MISSING in keys
    return False


def parted(*events: Event) -> tuple[list[Event], list[Event]]:
    return split(events, waits)


def test_only_operations_with_missing_data_are_deferred_and_keep_their_order() -> None:
    gets = [get(id=1), get(id=2, key=MISSING), get(id=3), get(id=4, key=MISSING)]
    puts = [put(id=5, key=MISSING), put(id=6)]
    session = SessionId(9)
    assert parted(ClientOps(session, gets, puts)) == (
        [
            ClientOps(session, (gets[0],), ()),
            ClientOps(session, (gets[2],), ()),
            ClientOps(session, (), (puts[1],)),
        ],
        [
            ClientOps(session, (gets[1],), ()),
            ClientOps(session, (gets[3],), ()),
            ClientOps(session, (), (puts[0],)),
        ],
    )


def test_peer_requests_and_replies_are_split_like_client_operations() -> None:
    writes = [replica_write(record(version("a1")), key=key) for key in (KEY, MISSING)]
    reads = [ReplicaRead(1, key, Instant(0), b"") for key in (MISSING, KEY)]
    puts: list[Any] = [put(key=MISSING)]
    requests = [StateRequest(number, key, 1, b"") for number, key in enumerate((KEY, MISSING))]
    found = [ReplicaReadReply(number, Status.DONE, b"", False) for number in (MISSING_ID, 8)]
    assert parted(
        PeerRequests(2, writes, reads, puts),
        BackgroundRequests(2, requests),
        PeerReplies(2, reads=found),
    ) == (
        [
            PeerRequests(2, writes=(writes[0],)),
            PeerRequests(2, reads=(reads[1],)),
            BackgroundRequests(2, (requests[0],)),
            PeerReplies(2, reads=(found[1],)),
        ],
        [
            PeerRequests(2, writes=(writes[1],)),
            PeerRequests(2, reads=(reads[0],)),
            PeerRequests(2, forwards=(puts[0],)),
            BackgroundRequests(2, (requests[1],)),
            PeerReplies(2, reads=(found[0],)),
        ],
    )


def test_a_task_continues_before_its_first_missing_record_or_waits_if_that_is_its_first() -> None:
    resumes = [Resume(1, [KEY, MISSING, KEY]), Resume(2, [MISSING, KEY]), Resume(3, [KEY])]
    assert parted(PeerUp(2), *resumes) == (
        [PeerUp(2), Resume(1, [KEY]), resumes[2]],
        [resumes[1]],
    )


def test_event_that_cannot_be_split_is_returned_unchanged() -> None:
    for event in (
        ClientOps(SessionId(9), [get()], ()),
        PeerUp(2),
        Resume(1),
        BackgroundRequests(2, []),
    ):
        assert pieces(event)[0] is event


def test_a_commit_waits_whole_for_one_missing_record() -> None:
    puts = (put(id=1, commit=7), put(id=2), put(id=3, key=MISSING, commit=7))
    writes = tuple(
        replica_write(record(version("a1")), key=one.key)._replace(commit=one.commit)
        for one in puts
    )
    session = SessionId(9)
    _, later = parted(ClientOps(session, (), puts), PeerRequests(2, writes, (), puts))
    assert later == [
        ClientOps(session, (), puts[::2]),
        PeerRequests(2, writes=writes[::2]),
        PeerRequests(2, forwards=puts[::2]),
    ]
