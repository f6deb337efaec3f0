"""Tests of how the engine combines increments into writes, and reports their results."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvclient._routing.increments import Increment
from kvclient._routing.kinds import GET
from kvclient._routing.operation import Operation
from kvclient._routing.retry import Code, Refusal
from kvclient.bounds import Bounds
from kvclient.errors import Overloaded, Unavailable, Uncertain
from kvproto.formats.reasons import Reason
from tests.support.fakes.cluster import Bench


def add(bench: Bench, by: int, key: bytes = b"k", timeout_s: float = 5.0) -> Operation:
    return bench.submit(Increment("default", key, by), timeout_s)


def leaving(bench: Bench) -> Operation:
    (carrier,) = bench.connections[0].take(0.0)
    return carrier


def answer(bench: Bench, carrier: Operation, number: bytes = b"1", latest: int = 0) -> None:
    carrier.shown = number
    bench.acknowledge(bench.connections[0], carrier, latest=latest)


def test_increments_queued_behind_a_write_are_sent_as_one(bench: Bench) -> None:
    first = add(bench, 5)
    carrier = leaving(bench)
    others = [add(bench, 1), add(bench, 2)]
    assert bench.connections[0].outbox == []
    answer(bench, carrier, b"5")
    assert (first.is_done, first.shown) == (True, b"5")
    second = leaving(bench)
    assert (carrier.value, second.value) == (b"5", b"8")
    answer(bench, second, b"8")
    assert [each.shown for each in others] == [b"6", b"8"]


def test_increments_of_different_counters_are_sent_concurrently(bench: Bench) -> None:
    add(bench, 1, b"k")
    add(bench, 1, b"l")
    assert len(bench.connections[0].take(0.0)) == 2


def test_retried_increment_keeps_its_write_id(bench: Bench) -> None:
    add(bench, 5)
    carrier = leaving(bench)
    name = carrier.write_id
    bench.engine.on_broken(bench.connections[0], "unreached", bench.now)
    assert bench.connections[1].take(0.0) == [carrier]
    assert carrier.write_id == name


def test_increment_with_a_wrong_time_gets_a_new_one_and_keeps_its_writer(bench: Bench) -> None:
    right_ms, connection = bench.engine.clock.wall_ms(bench.now) - 300_000, bench.connections[0]
    bench.submit(Increment("default", b"k", 5, ttl_ms=1_500), 5.0)
    carrier = leaving(bench)
    total = carrier.write_id, carrier.value
    bench.engine.clock.observe(right_ms << 16, right_ms, bench.now)
    del connection.unanswered[carrier.id]
    bench.engine.on_refusal(connection, carrier, Refusal(Code.UNAVAILABLE, "refused"), bench.now)
    assert (carrier.timestamp >> 16, carrier.expires_ms) == (right_ms, right_ms + 1_500)
    assert (carrier.write_id, carrier.value) == total


def test_uncertain_increment_is_included_in_the_next_total(bench: Bench) -> None:
    lost = add(bench, 5, timeout_s=0.1)
    leaving(bench)
    bench.advance(1.0, received=tuple(bench.connections))
    assert isinstance(lost.error, Uncertain)
    add(bench, 2)
    assert leaving(bench).value == b"7"


def test_refused_increment_is_excluded_from_the_next_total(bench: Bench) -> None:
    refused = add(bench, 5)
    carrier = leaving(bench)
    del bench.connections[0].unanswered[carrier.id]
    refusal = Refusal(Code.INVALID_REQUEST, "no number")
    bench.engine.on_refusal(bench.connections[0], carrier, refusal, bench.now)
    assert refused.error is not None
    assert refused.error.outcome == "not applied"
    add(bench, 2)
    assert leaving(bench).value == b"2"


def test_increment_abandoned_before_sending_is_not_counted(bench: Bench) -> None:
    add(bench, 1)
    carrier = leaving(bench)
    late, cancelled, third = add(bench, 10, timeout_s=0.1), add(bench, 100), add(bench, 1_000)
    bench.engine.abandon(cancelled)
    bench.advance(0.15, received=tuple(bench.connections))
    assert isinstance(late.error, Unavailable)
    answer(bench, carrier)
    assert leaving(bench).value == b"1001"
    assert not third.is_done


def test_copied_process_resends_its_increment_under_a_new_writer_id(bench: Bench) -> None:
    increment = add(bench, 5)
    first = leaving(bench)
    answer(bench, first, latest=7)
    assert not increment.is_done
    second = leaving(bench)
    assert second.write_id[:8] != first.write_id[:8]
    assert second.value == b"5"
    answer(bench, second, b"12")
    assert increment.shown == b"12"


def test_close_finishes_sent_and_waiting_increments(bench: Bench) -> None:
    sent, waiting = add(bench, 1), add(bench, 2)
    leaving(bench)
    bench.engine.close()
    assert sent.is_done
    assert waiting.is_done
    bench.engine._check()


def set_generation(bench: Bench, generation: int) -> None:
    router = bench.engine.router
    known = router.topology
    router.topology = replace(known, epoch=known.epoch + 1, generations={"default": generation})


def test_a_total_is_not_carried_into_a_recreated_keyspace(bench: Bench) -> None:
    set_generation(bench, 1)
    add(bench, 50)
    answer(bench, leaving(bench))
    set_generation(bench, 7)
    add(bench, 1)
    carrier = leaving(bench)
    assert (carrier.value, carrier.generation) == (b"1", 7)


def test_increments_refused_for_a_dropped_keyspace_count_once_in_the_new_one(bench: Bench) -> None:
    set_generation(bench, 1)
    add(bench, 50)
    answer(bench, leaving(bench))
    sent, stale, queued = add(bench, 1), leaving(bench), add(bench, 2)
    set_generation(bench, 7)  # the topology arrives with the refusal
    accepted = []
    carriers = [stale]
    while carriers:
        for carrier in carriers:
            if carrier.generation == 7:
                accepted.append(carrier.value)
                answer(bench, carrier)
            else:
                del bench.connections[0].unanswered[carrier.id]
                refusal = Refusal(Code.UNKNOWN_KEYSPACE, "dropped")
                bench.engine.on_refusal(bench.connections[0], carrier, refusal, bench.now)
        carriers = bench.connections[0].take(0.0)
    assert accepted == [b"1", b"3"]
    assert [(each.is_done, each.error) for each in (sent, queued)] == [(True, None)] * 2


def test_increment_whose_writer_id_has_ended_is_sent_once_more_under_a_longer_one(
    bench: Bench,
) -> None:
    def refuse() -> bytes:
        carrier = leaving(bench)
        del bench.connections[0].unanswered[carrier.id]
        refusal = Refusal(Code.INVALID_REQUEST, "refused", reason=Reason.WRITER_EXPIRED)
        bench.engine.on_refusal(bench.connections[0], carrier, refusal, bench.now)
        assert carrier.value == b"5"
        return carrier.write_id

    increment = add(bench, 5)
    first = refuse()
    assert not increment.is_done
    assert refuse() > first
    assert increment.error.outcome == "not applied"


def uncertain(bench: Bench, by: int) -> tuple[Operation, Operation]:
    """Return an increment that has timed out, and the write that carried it."""
    lost, carrier = add(bench, by, timeout_s=0.1), leaving(bench)
    bench.advance(0.15, received=tuple(bench.connections))
    assert isinstance(lost.error, Uncertain)
    return lost, carrier


def uncertain_while_carried(bench: Bench) -> tuple[Operation, Operation]:
    """Return an increment of 5 that has timed out, and its write, which is still in flight."""
    add(bench, 100)
    first, lost = leaving(bench), add(bench, 5, timeout_s=0.1)
    add(bench, 2)
    answer(bench, first)
    carrier = leaving(bench)
    bench.advance(0.15, received=tuple(bench.connections))
    assert isinstance(lost.error, Uncertain)
    return lost, carrier


def refuse_finally(bench: Bench, carrier: Operation) -> None:
    del bench.connections[0].unanswered[carrier.id]
    refusal = Refusal(Code.INVALID_REQUEST, "no number")
    bench.engine.on_refusal(bench.connections[0], carrier, refusal, bench.now)


def test_a_resumed_increment_is_complete_if_a_later_total_has_arrived(bench: Bench) -> None:
    lost, carrier = uncertain(bench, 5)
    add(bench, 2)
    answer(bench, leaving(bench), b"7")
    again, copy = bench.submit(lost.resumed()), leaving(bench)
    assert (copy.write_id, copy.value) == (carrier.write_id, b"5")
    answer(bench, copy, b"7", latest=2)
    assert (again.is_done, again.error, again.shown) == (True, None, b"7")
    assert not bench.engine.pending


@pytest.mark.parametrize("latest", [1, 9])
def test_a_total_that_the_client_never_sent_leaves_an_increment_uncertain(bench, latest) -> None:
    again = bench.submit(uncertain(bench, 5)[0].resumed())
    answer(bench, leaving(bench), latest=latest)
    assert isinstance(again.error, Uncertain)
    assert not bench.engine.pending


def test_an_uncertain_increment_that_was_then_refused_gets_one_writer_of_its_own(bench) -> None:
    lost, carrier = uncertain_while_carried(bench)
    refuse_finally(bench, carrier)
    bench.submit(lost.resumed())
    bench.submit(lost.resumed())
    first, second = bench.connections[0].take(0.0)
    assert (first.write_id, first.value) == (second.write_id, b"5")
    assert first.write_id[:8] != carrier.write_id[:8]
    add(bench, 1)
    assert leaving(bench).value == b"101"


def test_a_resumed_increment_stays_in_the_total_if_its_first_write_is_refused(bench) -> None:
    lost, carrier = uncertain_while_carried(bench)
    bench.submit(lost.resumed())
    answer(bench, leaving(bench))
    refuse_finally(bench, carrier)
    add(bench, 1)
    assert leaving(bench).value == b"108"


def test_an_increment_is_not_resumed_near_the_end_of_its_writer_id(bench: Bench) -> None:
    bench.engine.clock.set_max_skew(3_600_000)
    lost, _ = uncertain(bench, 5)
    bench.advance(100)
    assert bench.submit(lost.resumed()).error.reason is Reason.TOO_LATE_TO_RESOLVE
    assert not bench.connections[0].outbox


def test_the_retries_of_a_resumed_increment_end_before_max_skew(bench: Bench) -> None:
    lost, _ = uncertain(bench, 5)
    bench.advance(29)
    again = bench.submit(lost.resumed(), timeout_s=600)
    bench.advance(20, received=tuple(bench.connections))
    assert isinstance(again.error, Uncertain)


def test_a_resumed_increment_gets_its_own_number(bench: Bench) -> None:
    add(bench, 1)
    first = leaving(bench)
    lost, _ = add(bench, 2, timeout_s=0.1), add(bench, 4, timeout_s=0.1)
    answer(bench, first)
    leaving(bench)
    bench.advance(0.15, received=tuple(bench.connections))
    again = bench.submit(lost.resumed())
    answer(bench, leaving(bench), b"7")
    assert again.shown == b"3"


def test_a_write_that_the_client_refused_does_not_make_the_next_one_count_twice() -> None:
    bench = Bench(bounds=Bounds(operations_in_flight=2))
    other = bench.submit(Operation("default", b"other", GET))
    assert isinstance(add(bench, 1).error, Overloaded)
    bench.engine.abandon(other)
    add(bench, 2)
    carrier = leaving(bench)
    bench.advance(0.05, received=tuple(bench.connections))
    assert (carrier.value, bench.connections[0].take(0.0)) == (b"2", [])


def sharing(scope: object) -> Bench:
    bench = Bench()
    bench.engine.increments.share_writers(scope)
    return bench


def test_the_clients_of_a_process_take_turns_with_a_writer() -> None:
    scope, carriers = object(), []
    for client in (sharing(scope), sharing(scope), sharing(object())):
        add(client, 5)
        carriers.append(leaving(client))
        answer(client, carriers[-1])
    assert [each.value for each in carriers] == [b"5", b"10", b"5"]
    assert carriers[0].write_id[:8] == carriers[1].write_id[:8]


def test_a_writer_that_is_busy_or_in_doubt_stays_with_its_client() -> None:
    one, other = sharing(scope := object()), sharing(scope)
    add(one, 5, timeout_s=0.1)
    leaving(one)
    for total in (b"1", b"2"):
        add(other, 1)
        answer(other, carrier := leaving(other))
        assert carrier.value == total
        one.advance(1.0, received=tuple(one.connections))
    add(one, 1)
    assert leaving(one).value == b"6"
