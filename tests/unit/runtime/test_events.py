"""The grouping of peer messages into events, and the size of events."""

from __future__ import annotations

from kvnode.core.messages.background import BackgroundResponses, HashesResponse
from kvnode.core.messages.events import (
    PeerReplies,
    PeerRequests,
    PeerUp,
    PutResult,
    ReplicaReadReply,
    ReplicaWriteReply,
    Resume,
    Status,
)
from kvnode.runtime.events import as_events, size_of
from tests.unit.core.builders import KEY, record, replica_write, version


def test_messages_are_grouped_into_request_and_reply_events() -> None:
    written = replica_write(record(version("a1")), "a1")
    done = ReplicaWriteReply(1, Status.DONE, written.record)
    found = ReplicaReadReply(2, Status.DONE, written.record, False)
    result = PutResult(3, b"", (1,), 0)
    events = as_events(9, [done, written, result, found])
    assert events == [PeerRequests(9, [written], (), ()), PeerReplies(9, [done], [found], [result])]
    assert as_events(9, []) == []


def test_an_event_counts_by_its_operations() -> None:
    written = replica_write(record(version("a1")), "a1")
    assert [size_of(PeerRequests(2, [written] * 3)), size_of(PeerUp(2))] == [3, 1]


def test_size_of_a_tasks_event_is_its_number_of_records() -> None:
    assert [size_of(Resume(1, keys)) for keys in ([KEY] * 3, [])] == [3, 1]
    assert size_of(BackgroundResponses(2, [HashesResponse(1, True, ())])) == 1
