"""The pump: when it sends messages, which of them wait for a log sync, and how it stops."""

from __future__ import annotations

import pytest

from kvnode.core.constants import TURN_OPERATIONS
from kvnode.core.messages.events import (
    ClientOps,
    ErrorCode,
    Failure,
    GetResult,
    Instant,
    PeerClock,
    PeerDown,
    PeerReplies,
    PeerRequests,
    PeerUp,
    PutResult,
    ReplicaWriteReply,
    Status,
)
from kvnode.core.ring.topology import Durability, Keyspace
from kvnode.core.versions.record import Encoded
from kvnode.core.writes.touch import Touch
from kvnode.runtime.pump import now_us, wall_ms
from tests.unit.core.builders import get, put, record, replica_write, topology, version
from tests.unit.runtime.builders import Driven, turns
from tests.unit.runtime.pump_events import SESSION, alone, broken, read, soon, write

LOOSE = Keyspace(name="default", n=1, r=1, w=1, durability=Durability.PERIODIC)


async def test_a_write_is_answered_only_once_it_is_durable() -> None:
    driven = Driven(alone())
    driven.pump.submit(write())
    await turns()
    assert driven.post.to_clients == []
    assert driven.syncs == [driven.engine.written]
    driven.sync()
    await turns()
    ((session, result),) = driven.post.to_clients
    assert session == SESSION
    assert isinstance(result, PutResult)
    assert result.acked == (1,)


async def test_the_value_that_a_touch_has_read_is_reported_after_its_turn() -> None:
    driven, first = Driven(alone()), write(b"manifest")
    (request,) = first.puts
    touch = write(number=9).puts[0]._replace(operation=Touch(wall_ms() + 3_600_000))
    for ops in (first, ClientOps(SESSION, (), (touch,))):
        assert driven.touched == []
        driven.pump.submit(ops)
        await turns()
        driven.sync()
        await turns()
    assert driven.touched == [(request.key, b"manifest")]


async def test_acknowledgement_is_handled_without_a_turn_unless_events_are_queued() -> None:
    driven = Driven(topology(3))
    driven.pump.submit(PeerUp(2))
    driven.pump.submit(PeerUp(3))
    await turns()
    for is_other_waiting in (False, True):
        driven.pump.submit(ClientOps(SESSION, (), (put(deadline_us=soon()),)))
        await turns()
        number = driven.post.to_peers[-1][1].id
        driven.sync()
        before = driven.pump.turns
        if is_other_waiting:
            driven.pump.submit(PeerClock(2, wall_ms(), now_us()))
        ack = ReplicaWriteReply(number, Status.DONE, Encoded(b""))
        driven.pump.submit(PeerReplies(2, [ack]))
        assert len(driven.post.to_clients) == 1
        await turns()
        assert driven.pump.turns == before + is_other_waiting
    assert len(driven.post.to_clients) == 2


async def test_read_of_an_unsynced_record_waits_for_the_sync() -> None:
    driven = Driven(alone())
    driven.pump.submit(write(b"new"))
    await turns()
    driven.pump.submit(read())
    await turns()
    assert driven.post.to_clients == []
    driven.sync()
    await turns()
    values = [r.value for _, r in driven.post.to_clients if isinstance(r, GetResult)]
    assert values == [b"new"]


async def test_read_of_a_durable_record_is_answered_without_a_sync() -> None:
    driven = Driven(alone())
    driven.pump.submit(write(b"old"))
    await turns()
    driven.sync()
    await turns()
    driven.pump.submit(read())
    await turns()
    result = driven.post.to_clients[-1][1]
    assert isinstance(result, GetResult)
    assert result.value == b"old"


async def test_events_beyond_the_turn_limit_run_in_order_without_waiting_for_the_gap() -> None:
    driven = Driven(alone())
    reads = [read(number).gets[0] for number in range(1, 5 * TURN_OPERATIONS // 2 + 1)]
    for first in range(0, len(reads), 100):
        driven.pump.submit(ClientOps(SESSION, reads[first : first + 100], ()))
    with driven.in_a_gap():
        while not driven.pump.turns:
            await turns(1)
        answered = len(driven.post.to_clients)
        assert TURN_OPERATIONS <= answered < TURN_OPERATIONS + 100
        await turns()
    assert [result.id for _, result in driven.post.to_clients] == [get.id for get in reads]
    assert await driven.is_idle()


async def test_event_larger_than_the_turn_limit_is_not_split() -> None:
    driven = Driven(alone())
    reads = [read(number).gets[0] for number in range(1, 2 * TURN_OPERATIONS)]
    driven.pump.submit(ClientOps(SESSION, reads, ()))
    driven.pump._run(now_us())
    assert len(driven.post.to_clients) == len(reads)


async def test_periodic_durability_answers_at_once_and_requests_a_later_sync() -> None:
    driven = Driven(alone(LOOSE))
    driven.pump.submit(write(keyspace=LOOSE))
    await turns()
    assert isinstance(driven.post.to_clients[0][1], PutResult)
    assert driven.syncs == []
    assert driven.later == [driven.engine.written]


async def test_events_that_arrive_together_share_one_turn() -> None:
    driven = Driven(alone())
    for number in range(1, 6):
        driven.pump.submit(write(number=number))
    await turns()
    assert driven.engine.written == 1
    driven.sync()
    await turns()
    assert [result.id for _, result in driven.post.to_clients] == [1, 2, 3, 4, 5]


async def test_acknowledgements_to_peers_wait_for_the_sync_but_refusals_do_not() -> None:
    driven = Driven()
    message = replica_write(record(version("a1")), "a1", id=3, deadline_us=soon())
    late = message._replace(id=4, deadline_us=Instant(0))
    driven.pump.submit(PeerRequests(2, [message, late]))
    await turns()
    refused = ReplicaWriteReply(4, Status.REFUSED_LATE, Encoded(b""))
    assert driven.post.to_peers == [(2, refused)]
    driven.sync()
    assert [(node, m.id) for node, m in driven.post.to_peers[1:]] == [(2, 3)]


async def test_pump_is_idle_only_when_nothing_waits_for_a_turn_or_a_sync() -> None:
    driven = Driven(alone())
    seen = [driven.pump.is_idle]
    driven.pump.submit(write())
    seen.append(driven.pump.is_idle)
    await turns()
    seen.append(driven.pump.is_idle)
    driven.sync()
    seen.append(await driven.is_idle())
    assert seen == [True, False, False, True]


async def test_exception_in_a_turn_stops_the_node_and_no_later_turn_runs() -> None:
    driven = Driven(alone())
    driven.node.apply = broken(ZeroDivisionError())  # type: ignore[method-assign]
    driven.pump.submit(write())
    with pytest.raises(ZeroDivisionError):
        await driven.pump.failed
    before = driven.pump.turns
    driven.pump.submit(write(number=9))
    await turns()
    assert driven.pump.turns == before


async def test_only_the_first_failure_is_reported() -> None:
    driven = Driven(alone())
    driven.pump.fail(OSError("first"))
    driven.pump.fail(OSError("second"))
    with pytest.raises(OSError, match="first"):
        await driven.pump.failed


async def test_closed_pump_runs_no_turns() -> None:
    driven = Driven(alone())
    driven.pump.submit(write())
    driven.pump.close()
    await turns()
    assert (driven.pump.turns, driven.engine.written) == (0, 0)


async def test_an_operation_is_answered_at_its_deadline_without_any_event() -> None:
    driven = Driven(topology(3))
    driven.pump.submit(PeerUp(2))
    driven.pump.submit(PeerUp(3))
    request = get(deadline_us=Instant(now_us() + 20_000))
    driven.pump.submit(ClientOps(SESSION, (request,), ()))
    await driven.post.answered.wait()
    failure = driven.post.to_clients[0][1]
    assert isinstance(failure, Failure)
    assert failure.code is ErrorCode.TIMEOUT
    assert now_us() >= request.deadline_us


async def test_core_learns_of_a_lost_peer_before_it_handles_later_requests() -> None:
    driven = Driven(topology(3))
    driven.pump.submit(PeerUp(2))
    driven.pump.submit(PeerClock(2, 5, now_us()))
    driven.pump.submit(PeerDown(2))
    driven.pump.submit(ClientOps(SESSION, (get(deadline_us=soon()),), ()))
    await turns()
    failure = driven.post.to_clients[0][1]
    assert isinstance(failure, Failure)
    assert failure.code is ErrorCode.UNAVAILABLE


async def test_wake_without_an_event_runs_one_turn() -> None:
    driven = Driven(alone())
    driven.pump.wake()
    await turns()  # the first turn starts the node's background jobs
    before, events = driven.pump.turns, driven.pump.events
    driven.pump.wake()
    driven.pump.wake()
    await turns()
    assert (driven.pump.turns, driven.pump.events) == (before + 1, events)
