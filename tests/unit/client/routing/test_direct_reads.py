"""Tests of direct reads: which owners are asked, and what happens when digests match or differ."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import pytest

from kvclient._routing import kinds
from kvclient._routing.direct_reads import BACKOFF_LEAST_S, BACKOFF_S, TIMES_WORTH
from kvclient._routing.operation import GET_EXPLAIN, ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._transport import codec
from kvclient.errors import Timeout
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import Bench, FakeWaiter


@pytest.fixture
def bench() -> Bench:
    """A bench with three ready owners that support digests."""
    return bench_of(3)


def bench_of(owners: int) -> Bench:
    """Return a bench with the given number of ready owners that support digests."""
    made = Bench(count=owners, n=owners)
    for connection in made.connections:
        connection.supports_digests = True
    return made


def read(bench: Bench, *, quorum: int = 2, **options: object) -> Operation:
    """Start a get with the given read quorum, and send its requests."""
    operation = bench.get(quorum=quorum, **options)  # type: ignore[arg-type]
    for connection in bench.connections:
        connection.take(0.0)
    return operation


def deliver_value(
    bench: Bench, connection: NodeConnection, operation: Operation, digest: int
) -> None:
    """Deliver a node's value: with a digest for a direct read, or with 0 for a coordinated one."""
    assert connection.unanswered.pop(operation.id) is operation
    operation.value, operation.digest = b"v", digest
    bench.engine.on_gets([operation], bench.now)
    bench.engine._check()


def deliver_digest(
    bench: Bench, connection: NodeConnection, operation: Operation, digest: int
) -> None:
    bench.engine.on_digests(connection, [(operation.id, digest)], bench.now)
    bench.engine._check()


def asked(connection: NodeConnection) -> pb.PipelineRequest:
    """Return the next frame to a node."""
    return pb.PipelineRequest.FromString(
        codec.encode_frame(
            connection.take(0.0),
            epoch=1,
            keyspace_epoch=lambda _: 0,
            now=0.0,
            connection=connection,
        )
    )


def test_one_owner_is_asked_for_the_value_and_another_for_a_digest(bench: Bench) -> None:
    operation = bench.get(quorum=2)
    first, second, third = map(asked, bench.connections)
    assert (list(first.gets.id), list(first.gets.flags)) == ([operation.id], [pb.GET_DIRECT])
    assert (list(second.digests.id), list(second.digests.key)) == ([operation.id], [b"k"])
    assert not (first.digests.id or second.gets.id or third.gets.id or third.digests.id)


@pytest.mark.parametrize("is_value_first", [True, False])
def test_direct_read_completes_when_both_digests_match(bench: Bench, is_value_first: bool) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if is_value_first:
        deliver_value(bench, first, operation, 5)
        assert not operation.is_done
        deliver_digest(bench, second, operation, 5)
    else:
        deliver_digest(bench, second, operation, 5)
        assert not operation.is_done
        deliver_value(bench, first, operation, 5)
    assert (operation.is_done, operation.value, bench.engine.metrics.direct) == (True, b"v", 1)


def test_direct_read_with_r_3_waits_for_three_matching_digests(bench: Bench) -> None:
    operation = read(bench, quorum=3)
    first, second, third = bench.connections
    deliver_value(bench, first, operation, 5)
    deliver_digest(bench, third, operation, 5)
    assert not operation.is_done
    deliver_digest(bench, second, operation, 5)
    assert operation.is_done


@pytest.mark.parametrize("expected", [6, 0])
@pytest.mark.parametrize("is_value_first", [True, False])
def test_mismatched_or_missing_digest_falls_back_to_a_coordinated_read(
    bench: Bench, expected: int, is_value_first: bool
) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if is_value_first:
        deliver_value(bench, first, operation, 5)
        deliver_digest(bench, second, operation, expected)
    else:
        deliver_digest(bench, second, operation, expected)
        deliver_value(bench, first, operation, 5)
    assert not operation.is_done
    again = asked(first)
    assert (list(again.gets.id), list(again.gets.flags)) == ([operation.id], [])
    deliver_value(bench, first, operation, 0)
    assert (operation.is_done, bench.engine.metrics.direct) == (True, 0)


def test_coordinated_response_completes_a_direct_read_without_digests(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    deliver_value(bench, first, operation, 0)
    assert operation.is_done
    deliver_digest(bench, second, operation, 6)  # too late to matter
    assert not second.unanswered


def differ(bench: Bench) -> None:
    """Run a direct read whose digests differ, and complete it through a coordinator."""
    operation, (first, second, _) = read(bench), bench.connections
    assert operation.id in second.unanswered, "not asked for a digest"
    deliver_value(bench, first, operation, 5)
    deliver_digest(bench, second, operation, 6)
    first.take(0.0)
    deliver_value(bench, first, operation, 0)


def agree(bench: Bench) -> None:
    operation, (first, second, _) = read(bench), bench.connections
    deliver_value(bench, first, operation, 5)
    deliver_digest(bench, second, operation, 5)
    assert operation.is_done


def backoff_s(bench: Bench) -> float:
    """Advance time until direct reads resume, and return how long that took."""
    began = bench.now
    while bench.engine._attempts.direct.suspended(bench.now):
        bench.now += BACKOFF_LEAST_S / 4
    return bench.now - began


def test_backoff_doubles_with_each_mismatch_unless_enough_reads_succeeded(
    bench: Bench,
) -> None:
    rests = []
    for settled in (0, 0, TIMES_WORTH - 1, TIMES_WORTH, 0):
        for _ in range(settled):
            agree(bench)
        differ(bench)
        rests.append(round(backoff_s(bench) / BACKOFF_LEAST_S))
    assert rests == [1, 2, 4, 1, 2]


def test_mismatch_backoff_is_capped_at_one_second(bench: Bench) -> None:
    for _ in range(9):
        differ(bench)
        rested_s = backoff_s(bench)
    assert BACKOFF_S <= rested_s < BACKOFF_S + BACKOFF_LEAST_S


def test_direct_reads_are_suspended_after_an_owner_chose_to_coordinate(bench: Bench) -> None:
    deliver_value(bench, bench.connections[0], read(bench), 0)
    bench.get(quorum=2)
    assert not asked(bench.connections[1]).digests.id


def test_matching_digests_do_not_count_after_a_topology_change(bench: Bench) -> None:
    operation = read(bench)
    router = bench.engine.router
    assert router.topology is not None
    deliver_value(bench, bench.connections[0], operation, 5)
    connections = {connection.number: connection for connection in bench.connections}
    router.install(replace(router.topology, epoch=2), connections)
    deliver_digest(bench, bench.connections[1], operation, 5)
    assert not operation.is_done


def test_owner_without_an_authoritative_digest_is_skipped_for_a_while(bench: Bench) -> None:
    operation = read(bench)
    deliver_digest(bench, bench.connections[1], operation, 0)
    bench.get(b"other", quorum=2)
    assert not asked(bench.connections[1]).digests.id
    assert asked(bench.connections[2]).digests.id
    bench.now += 2.1
    bench.get(b"later", quorum=2)
    assert asked(bench.connections[1]).digests.id


def test_late_digest_is_requested_from_a_spare_owner(bench: Bench) -> None:
    operation = read(bench)
    first, second, third = bench.connections
    deliver_value(bench, first, operation, 5)
    bench.advance(0.012, received=(second,))
    assert list(asked(third).digests.id) == [operation.id]
    deliver_digest(bench, second, operation, 6)  # too late to matter
    assert not operation.is_done
    deliver_digest(bench, third, operation, 5)
    assert operation.is_done
    assert not second.unanswered


@pytest.mark.parametrize("is_value_first", [True, False])
@pytest.mark.parametrize("owners", [3, 4])
def test_owner_that_already_answered_is_not_used_as_a_spare(
    owners: int, is_value_first: bool
) -> None:
    bench = bench_of(owners)
    operation = read(bench, quorum=3)
    first, second, third, *spare = bench.connections
    if is_value_first:
        deliver_value(bench, first, operation, 5)
    deliver_digest(bench, second, operation, 5)
    if not is_value_first:
        deliver_value(bench, first, operation, 5)
    bench.advance(0.012, received=(third,))
    assert [connection for connection in bench.connections if connection.outbox] == (
        spare or [first]
    )
    (asked_now,) = spare or [first]
    assert bool(asked(asked_now).digests.id) == bool(spare)


def test_late_digest_without_a_spare_owner_falls_back_to_a_coordinated_read(bench: Bench) -> None:
    operation = read(bench)
    first, second, third = bench.connections
    third.state = ConnectionState.DOWN
    deliver_value(bench, first, operation, 5)
    assert not first.outbox
    bench.advance(0.02, received=(second,))
    assert first.outbox == [operation]
    deliver_digest(bench, second, operation, 5)
    assert not operation.is_done  # the read now waits for the coordinator


def test_another_node_coordinates_when_the_first_owner_is_suspected(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    bench.advance(0.3, received=(second,))
    assert first.state is ConnectionState.SUSPECTED
    assert second.outbox == [operation]
    assert not asked(second).gets.flags
    deliver_value(bench, first, operation, 5)
    assert not operation.is_done
    deliver_value(bench, second, operation, 0)
    assert operation.is_done


@pytest.mark.parametrize("has_value", [True, False])
def test_broken_stream_to_the_digest_owner_falls_back_to_a_coordinated_read(
    bench: Bench, has_value: bool
) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if has_value:
        deliver_value(bench, first, operation, 5)
    bench.engine.on_broken(second, "unreached", bench.now)
    if not has_value:
        deliver_value(bench, first, operation, 5)
    assert first.outbox == [operation]
    deliver_value(bench, _left(first), operation, 0)
    assert operation.is_done


def _left(connection: NodeConnection) -> NodeConnection:
    connection.take(0.0)
    return connection


def test_another_node_coordinates_when_the_first_owner_refuses(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    del first.unanswered[operation.id]
    bench.engine.on_refusal(first, operation, Refusal(Code.UNAVAILABLE, "no"), bench.now)
    bench.advance(0.1, received=(second,))
    assert second.outbox == [operation]
    assert not asked(second).gets.flags


def test_direct_read_times_out_if_a_digest_misses_the_deadline(bench: Bench) -> None:
    operation = read(bench, timeout_s=0.008)
    deliver_value(bench, bench.connections[0], operation, 5)
    bench.advance(0.009)
    assert isinstance(operation.error, Timeout)
    assert not any(connection.unanswered for connection in bench.connections)


@pytest.mark.parametrize("options", [{"quorum": 1}, {"quorum": 2, "flags": GET_EXPLAIN}])
def test_reads_with_r_1_or_explain_are_coordinated(bench: Bench, options: dict[str, int]) -> None:
    bench.get(**options)
    assert [len(connection.outbox) for connection in bench.connections] == [1, 0, 0]


def test_read_is_coordinated_if_too_few_owners_support_digests(bench: Bench) -> None:
    for connection in bench.connections[1:]:
        connection.supports_digests = False
    bench.get(quorum=2)
    assert [len(connection.outbox) for connection in bench.connections] == [1, 0, 0]
    assert not asked(bench.connections[0]).gets.flags


def test_abandoned_direct_read_leaves_no_outstanding_requests(bench: Bench) -> None:
    operation = read(bench)
    bench.engine.abandon(operation)
    assert not any(connection.unanswered for connection in bench.connections)


# ---- batches ----


class BatchWaiter(FakeWaiter):
    """A waiter that accepts several results at once."""

    def set_results(self, results: Sequence[Operation], /) -> None:
        self.results += results


def read_together(bench: Bench, count: int = 4) -> tuple[list[Operation], BatchWaiter]:
    """Start a batch of gets with r = 2, and send their requests."""
    waiter, gets = BatchWaiter(), []
    for number in range(count):
        get = Operation("default", b"%d" % number, kinds.GET, quorum=2)
        get.waiter, get.deadline = waiter, bench.now + 5.0
        gets.append(get)
    bench.engine.submit_all(gets, bench.now)
    bench.engine._check()
    for connection in bench.connections:
        connection.take(0.0)
    return gets, waiter


def deliver_values(bench: Bench, gets: Sequence[Operation], digests: Sequence[int]) -> None:
    for get, digest in zip(gets, digests, strict=True):
        assert bench.connections[0].unanswered.pop(get.id) is get
        get.value, get.digest = get.key, digest
    bench.engine.on_gets(gets, bench.now)
    bench.engine._check()


def deliver_digests(bench: Bench, gets: Sequence[Operation], digests: Sequence[int]) -> None:
    reported = [(get.id, digest) for get, digest in zip(gets, digests, strict=True)]
    bench.engine.on_digests(bench.connections[1], reported, bench.now)
    bench.engine._check()


@pytest.mark.parametrize("is_value_first", [True, False])
def test_batched_direct_reads_complete_together(bench: Bench, is_value_first: bool) -> None:
    gets, waiter = read_together(bench)
    steps = (
        [deliver_values, deliver_digests] if is_value_first else [deliver_digests, deliver_values]
    )
    steps[0](bench, gets, [1, 2, 3, 4])
    assert not waiter.results
    steps[1](bench, gets, [1, 2, 3, 4])
    assert (waiter.results, bench.engine.metrics.direct) == (gets, 4)
    assert not any(connection.unanswered or connection.outbox for connection in bench.connections)


@pytest.mark.parametrize("expected", [9, 0])
@pytest.mark.parametrize("is_value_first", [True, False])
def test_only_the_mismatched_key_of_a_batch_is_coordinated(
    bench: Bench, expected: int, is_value_first: bool
) -> None:
    gets, waiter = read_together(bench)
    if is_value_first:
        deliver_values(bench, gets, [1, 2, 3, 4])
        deliver_digests(bench, gets, [1, expected, 3, 4])
    else:
        deliver_digests(bench, gets, [1, expected, 3, 4])
        deliver_values(bench, gets, [1, 2, 3, 4])
    left = gets.pop(1)
    assert waiter.results == gets
    assert [connection.outbox for connection in bench.connections] == [[left], [], []]


def test_batch_completes_when_its_digests_span_several_frames(bench: Bench) -> None:
    gets, waiter = read_together(bench)
    deliver_digests(bench, gets[:3], [1, 2, 3])
    deliver_values(bench, gets, [1, 2, 3, 4])
    assert waiter.results == gets[:3]
    deliver_digests(bench, gets[3:], [4])
    assert waiter.results == gets


def test_late_digests_of_a_batch_are_requested_from_a_spare_owner(bench: Bench) -> None:
    gets, waiter = read_together(bench)
    first, second, third = bench.connections
    deliver_values(bench, gets, [1, 2, 3, 4])
    bench.advance(0.012, received=(second,))
    assert list(asked(third).digests.id) == [get.id for get in gets]
    bench.engine.on_digests(third, [(get.id, get.digest) for get in gets], bench.now)
    assert waiter.results == gets
    assert not (first.unanswered or second.unanswered)


def test_abandoning_one_read_does_not_affect_the_rest_of_its_batch(bench: Bench) -> None:
    gets, waiter = read_together(bench)
    bench.engine.abandon(gets[0])
    bench.engine._check()
    deliver_values(bench, gets[1:], [2, 3, 4])
    deliver_digests(bench, gets, [1, 2, 3, 4])
    assert waiter.results == gets[1:]


def served(bench: Bench, burst: int = 1) -> list[tuple[NodeConnection, ...]]:
    """Start and abandon some gets, and return the value's and the digest's replica for each."""
    operations = [bench.get(quorum=2) for _ in range(burst)]
    replicas = [operation.direct.replicas for operation in operations]
    for connection in bench.connections:
        connection.take(0.0)
    for operation in operations:
        bench.engine.abandon(operation)
    return replicas


@pytest.mark.parametrize("burst", [1, 48])
def test_replicas_of_a_hot_key_take_turns_with_values_and_digests(bench: Bench, burst: int) -> None:
    bursts = [served(bench, burst) for _ in range(1_920 // burst)]
    assert all(len({*chain(*each)}) == 2 for each in bursts), "a burst needs only two frames"
    for role in zip(*chain(*bursts), strict=True):
        assert min(map(role.count, bench.connections)) > 1_920 / 4


def test_get_after_a_put_of_a_hot_key_goes_to_the_coordinator_of_the_put(bench: Bench) -> None:
    assert any(served(bench)[0][0] is bench.connections[2] for _ in range(300))
    coordinator = bench.put().connection
    assert coordinator is not None
    coordinator.take(0.0)
    assert served(bench)[0][0] is coordinator


def test_hot_key_is_not_read_from_a_suspected_replica(bench: Bench) -> None:
    bench.connections[1].state = ConnectionState.SUSPECTED
    assert not any(bench.connections[1] in served(bench)[0] for _ in range(300))


def test_digest_of_a_large_value_may_take_longer_than_the_value(bench: Bench) -> None:
    operation = read(bench)
    first, _, spare = bench.connections
    del first.unanswered[operation.id]
    operation.value, operation.digest = bytes(500_000), 5
    bench.engine.on_gets([operation], bench.now + 0.03)
    bench.engine._attempts.direct.poll(bench.now + 0.1)
    assert not spare.outbox
    bench.engine._attempts.direct.poll(bench.now + 0.13)
    assert spare.outbox == [operation]
