"""Reads in one hop: who is asked, when owners agree, and what becomes of a read if they do not."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from kvclient._routing.direct_reads import BACKOFF_LEAST_S, BACKOFF_S, TIMES_WORTH
from kvclient._routing.operation import GET_EXPLAIN, ConnectionState, NodeConnection, Operation
from kvclient._routing.retry import Code, Refusal
from kvclient._transport import codec
from kvclient.errors import Timeout
from kvproto import kv_pb2 as pb
from tests.unit.client.fakes import Bench, FakeWaiter


@pytest.fixture
def bench() -> Bench:
    """Three owners that can be asked for digests, and have been heard."""
    return bench_of(3)


def bench_of(owners: int) -> Bench:
    """Return so many of them."""
    made = Bench(count=owners, n=owners)
    for connection in made.connections:
        connection.supports_digests = True
    return made


def read(bench: Bench, *, quorum: int = 2, **options: object) -> Operation:
    """Begin a get of two owners, or of more; what is asked leaves."""
    operation = bench.get(quorum=quorum, **options)  # type: ignore[arg-type]
    for connection in bench.connections:
        connection.take()
    return operation


def tell_value(bench: Bench, connection: NodeConnection, operation: Operation, digest: int) -> None:
    """A node answers a get: for itself alone, with a digest, or as a coordinator, with 0."""
    assert connection.unanswered.pop(operation.id) is operation
    operation.value, operation.digest = b"v", digest
    bench.engine.on_gets([operation], bench.now)
    bench.engine._check()


def tell_digest(
    bench: Bench, connection: NodeConnection, operation: Operation, digest: int
) -> None:
    bench.engine.on_digests(connection, [(operation.id, digest)], bench.now)
    bench.engine._check()


def asked(connection: NodeConnection) -> pb.PipelineRequest:
    """Return the next frame to a node."""
    return pb.PipelineRequest.FromString(
        codec.encode_frame(connection.take(), epoch=1, now=0.0, connection=connection)
    )


def test_one_owner_is_asked_for_the_value_and_another_for_a_digest(bench: Bench) -> None:
    operation = bench.get(quorum=2)
    first, second, third = map(asked, bench.connections)
    assert (list(first.gets.id), list(first.gets.flags)) == ([operation.id], [pb.GET_DIRECT])
    assert (list(second.digests.id), list(second.digests.key)) == ([operation.id], [b"k"])
    assert not (first.digests.id or second.gets.id or third.gets.id or third.digests.id)


@pytest.mark.parametrize("is_value_first", [True, False])
def test_it_is_settled_once_both_have_told_the_same(bench: Bench, is_value_first: bool) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if is_value_first:
        tell_value(bench, first, operation, 5)
        assert not operation.is_done
        tell_digest(bench, second, operation, 5)
    else:
        tell_digest(bench, second, operation, 5)
        assert not operation.is_done
        tell_value(bench, first, operation, 5)
    assert (operation.is_done, operation.value, bench.engine.metrics.direct) == (True, b"v", 1)


def test_with_r_of_three_all_must_tell_the_same(bench: Bench) -> None:
    operation = read(bench, quorum=3)
    first, second, third = bench.connections
    tell_value(bench, first, operation, 5)
    tell_digest(bench, third, operation, 5)
    assert not operation.is_done
    tell_digest(bench, second, operation, 5)
    assert operation.is_done


@pytest.mark.parametrize("told", [6, 0])
@pytest.mark.parametrize("is_value_first", [True, False])
def test_what_differs_or_is_not_vouched_for_is_read_by_a_coordinator(
    bench: Bench, told: int, is_value_first: bool
) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if is_value_first:
        tell_value(bench, first, operation, 5)
        tell_digest(bench, second, operation, told)
    else:
        tell_digest(bench, second, operation, told)
        tell_value(bench, first, operation, 5)
    assert not operation.is_done
    again = asked(first)
    assert (list(again.gets.id), list(again.gets.flags)) == ([operation.id], [])
    tell_value(bench, first, operation, 0)
    assert (operation.is_done, bench.engine.metrics.direct) == (True, 0)


def test_an_owner_that_has_coordinated_the_read_is_the_last_word(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    tell_value(bench, first, operation, 0)
    assert operation.is_done
    tell_digest(bench, second, operation, 6)  # too late to matter
    assert not second.unanswered


def differ(bench: Bench) -> None:
    """Two owners tell of a key what differs, and a coordinator answers."""
    operation, (first, second, _) = read(bench), bench.connections
    assert operation.id in second.unanswered, "not asked for a digest"
    tell_value(bench, first, operation, 5)
    tell_digest(bench, second, operation, 6)
    first.take()
    tell_value(bench, first, operation, 0)


def agree(bench: Bench) -> None:
    operation, (first, second, _) = read(bench), bench.connections
    tell_value(bench, first, operation, 5)
    tell_digest(bench, second, operation, 5)
    assert operation.is_done


def rest_s(bench: Bench) -> float:
    """Return for how long the reads of the key's partition are coordinated from now on."""
    began = bench.now
    while bench.engine._attempts.direct.suspended(bench.now):
        bench.now += BACKOFF_LEAST_S / 4
    return bench.now - began


def test_the_rest_after_owners_have_differed_doubles_unless_reads_were_settled_since(
    bench: Bench,
) -> None:
    rests = []
    for settled in (0, 0, TIMES_WORTH - 1, TIMES_WORTH, 0):
        for _ in range(settled):
            agree(bench)
        differ(bench)
        rests.append(round(rest_s(bench) / BACKOFF_LEAST_S))
    assert rests == [1, 2, 4, 1, 2]


def test_it_lasts_a_second_at_most(bench: Bench) -> None:
    for _ in range(9):
        differ(bench)
        rested_s = rest_s(bench)
    assert BACKOFF_S <= rested_s < BACKOFF_S + BACKOFF_LEAST_S


def test_an_owner_that_had_rather_coordinated_is_soon_asked_for_that_alone(bench: Bench) -> None:
    tell_value(bench, bench.connections[0], read(bench), 0)
    bench.get(quorum=2)
    assert not asked(bench.connections[1]).digests.id


def test_owners_that_told_the_same_by_another_topology_settle_nothing(bench: Bench) -> None:
    operation = read(bench)
    router = bench.engine.router
    assert router.topology is not None
    tell_value(bench, bench.connections[0], operation, 5)
    connections = {connection.number: connection for connection in bench.connections}
    router.install(replace(router.topology, epoch=2), connections)
    tell_digest(bench, bench.connections[1], operation, 5)
    assert not operation.is_done


def test_an_owner_that_does_not_vouch_is_left_out_for_a_while(bench: Bench) -> None:
    operation = read(bench)
    tell_digest(bench, bench.connections[1], operation, 0)
    bench.get(b"other", quorum=2)
    assert not asked(bench.connections[1]).digests.id
    assert asked(bench.connections[2]).digests.id
    bench.now += 1.1
    bench.get(b"later", quorum=2)
    assert asked(bench.connections[1]).digests.id


def test_another_owner_is_asked_in_the_place_of_one_that_is_late(bench: Bench) -> None:
    operation = read(bench)
    first, second, third = bench.connections
    tell_value(bench, first, operation, 5)
    bench.advance(0.012, heard=(second,))
    assert list(asked(third).digests.id) == [operation.id]
    tell_digest(bench, second, operation, 6)  # too late to matter
    assert not operation.is_done
    tell_digest(bench, third, operation, 5)
    assert operation.is_done
    assert not second.unanswered


@pytest.mark.parametrize("is_value_first", [True, False])
@pytest.mark.parametrize("owners", [3, 4])
def test_no_owner_that_has_told_is_asked_in_the_place_of_one_that_is_late(
    owners: int, is_value_first: bool
) -> None:
    bench = bench_of(owners)
    operation = read(bench, quorum=3)
    first, second, third, *spare = bench.connections
    if is_value_first:
        tell_value(bench, first, operation, 5)
    tell_digest(bench, second, operation, 5)
    if not is_value_first:
        tell_value(bench, first, operation, 5)
    bench.advance(0.012, heard=(third,))
    assert [connection for connection in bench.connections if connection.outbox] == (
        spare or [first]
    )
    (asked_now,) = spare or [first]
    assert bool(asked(asked_now).digests.id) == bool(spare)


def test_an_owner_that_is_late_is_waited_for_no_longer(bench: Bench) -> None:
    operation = read(bench)
    first, second, third = bench.connections
    third.state = ConnectionState.DOWN
    tell_value(bench, first, operation, 5)
    assert not first.outbox
    bench.advance(0.02, heard=(second,))
    assert first.outbox == [operation]
    tell_digest(bench, second, operation, 5)
    assert not operation.is_done  # a coordinator is at it, and will tell


def test_where_the_first_owner_is_late_another_node_coordinates(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    bench.advance(0.3, heard=(second,))
    assert first.state is ConnectionState.SUSPECTED
    assert second.outbox == [operation]
    assert not asked(second).gets.flags
    tell_value(bench, first, operation, 5)
    assert not operation.is_done
    tell_value(bench, second, operation, 0)
    assert operation.is_done


@pytest.mark.parametrize("has_value", [True, False])
def test_a_broken_stream_to_the_other_owner_has_the_read_coordinated(
    bench: Bench, has_value: bool
) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    if has_value:
        tell_value(bench, first, operation, 5)
    bench.engine.on_broken(second, "unreached", bench.now)
    if not has_value:
        tell_value(bench, first, operation, 5)
    assert first.outbox == [operation]
    tell_value(bench, _left(first), operation, 0)
    assert operation.is_done


def _left(connection: NodeConnection) -> NodeConnection:
    connection.take()
    return connection


def test_a_refusal_of_the_first_owner_has_the_read_coordinated_elsewhere(bench: Bench) -> None:
    operation = read(bench)
    first, second, _ = bench.connections
    del first.unanswered[operation.id]
    bench.engine.on_refusal(first, operation, Refusal(Code.UNAVAILABLE, "no"), bench.now)
    bench.advance(0.1, heard=(second,))
    assert second.outbox == [operation]
    assert not asked(second).gets.flags


def test_what_nobody_answers_in_time_is_a_time_out(bench: Bench) -> None:
    operation = read(bench, timeout_s=0.008)
    tell_value(bench, bench.connections[0], operation, 5)
    bench.advance(0.009)
    assert isinstance(operation.error, Timeout)
    assert not any(connection.unanswered for connection in bench.connections)


@pytest.mark.parametrize("options", [{"quorum": 1}, {"quorum": 2, "flags": GET_EXPLAIN}])
def test_what_one_owner_may_answer_or_all_must_is_coordinated(
    bench: Bench, options: dict[str, int]
) -> None:
    bench.get(**options)
    assert [len(connection.outbox) for connection in bench.connections] == [1, 0, 0]


def test_where_too_few_owners_tell_digests_all_is_as_before(bench: Bench) -> None:
    for connection in bench.connections[1:]:
        connection.supports_digests = False
    bench.get(quorum=2)
    assert [len(connection.outbox) for connection in bench.connections] == [1, 0, 0]
    assert not asked(bench.connections[0]).gets.flags


def test_an_abandoned_read_is_owed_by_nobody(bench: Bench) -> None:
    operation = read(bench)
    bench.engine.abandon(operation)
    assert not any(connection.unanswered for connection in bench.connections)


# --- of a batch -----------------------------------------------------------------------------------


class BatchWaiter(FakeWaiter):
    """Hears of several at once."""

    def set_results(self, results: Sequence[Operation], /) -> None:
        self.results += results


def read_together(bench: Bench, count: int = 4) -> tuple[list[Operation], BatchWaiter]:
    """Begin gets of one batch, of two owners each; what is asked leaves."""
    crowd, gets = BatchWaiter(), []
    for number in range(count):
        get = Operation("default", b"%d" % number, is_put=False, quorum=2)
        get.waiter, get.deadline = crowd, bench.now + 5.0
        gets.append(get)
    bench.engine.submit_all(gets, bench.now)
    bench.engine._check()
    for connection in bench.connections:
        connection.take()
    return gets, crowd


def tell_values(bench: Bench, gets: Sequence[Operation], digests: Sequence[int]) -> None:
    for get, digest in zip(gets, digests, strict=True):
        assert bench.connections[0].unanswered.pop(get.id) is get
        get.value, get.digest = get.key, digest
    bench.engine.on_gets(gets, bench.now)
    bench.engine._check()


def tell_digests(bench: Bench, gets: Sequence[Operation], digests: Sequence[int]) -> None:
    told = [(get.id, digest) for get, digest in zip(gets, digests, strict=True)]
    bench.engine.on_digests(bench.connections[1], told, bench.now)
    bench.engine._check()


@pytest.mark.parametrize("is_value_first", [True, False])
def test_keys_that_are_asked_for_together_are_settled_together(
    bench: Bench, is_value_first: bool
) -> None:
    gets, crowd = read_together(bench)
    tells = [tell_values, tell_digests] if is_value_first else [tell_digests, tell_values]
    tells[0](bench, gets, [1, 2, 3, 4])
    assert not crowd.results
    tells[1](bench, gets, [1, 2, 3, 4])
    assert (crowd.results, bench.engine.metrics.direct) == (gets, 4)
    assert not any(connection.unanswered or connection.outbox for connection in bench.connections)


@pytest.mark.parametrize("told", [9, 0])
@pytest.mark.parametrize("is_value_first", [True, False])
def test_one_that_differs_is_coordinated_and_the_others_are_settled(
    bench: Bench, told: int, is_value_first: bool
) -> None:
    gets, crowd = read_together(bench)
    if is_value_first:
        tell_values(bench, gets, [1, 2, 3, 4])
        tell_digests(bench, gets, [1, told, 3, 4])
    else:
        tell_digests(bench, gets, [1, told, 3, 4])
        tell_values(bench, gets, [1, 2, 3, 4])
    left = gets.pop(1)
    assert crowd.results == gets
    assert [connection.outbox for connection in bench.connections] == [[left], [], []]


def test_those_that_are_told_of_in_several_frames_are_settled_all_the_same(bench: Bench) -> None:
    gets, crowd = read_together(bench)
    tell_digests(bench, gets[:3], [1, 2, 3])
    tell_values(bench, gets, [1, 2, 3, 4])
    assert crowd.results == gets[:3]
    tell_digests(bench, gets[3:], [4])
    assert crowd.results == gets


def test_where_an_owner_is_late_another_one_tells_of_each(bench: Bench) -> None:
    gets, crowd = read_together(bench)
    first, second, third = bench.connections
    tell_values(bench, gets, [1, 2, 3, 4])
    bench.advance(0.012, heard=(second,))
    assert list(asked(third).digests.id) == [get.id for get in gets]
    bench.engine.on_digests(third, [(get.id, get.digest) for get in gets], bench.now)
    assert crowd.results == gets
    assert not (first.unanswered or second.unanswered)


def test_one_that_is_abandoned_takes_the_others_nothing(bench: Bench) -> None:
    gets, crowd = read_together(bench)
    bench.engine.abandon(gets[0])
    bench.engine._check()
    tell_values(bench, gets[1:], [2, 3, 4])
    tell_digests(bench, gets, [1, 2, 3, 4])
    assert crowd.results == gets[1:]
