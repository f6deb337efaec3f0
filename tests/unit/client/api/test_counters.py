"""`incr`, `decr` and `get_count`, on a fake connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from kvclient._api.async_counters import AsyncCounters
from kvclient._api.counters import Counters
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, Uncertain
from tests.support.fakes.connection import AsyncFakeConnection, FakeConnection


def responds_with(number: bytes | None) -> Callable[[Operation], None]:
    def act(operation: Operation) -> None:
        operation.shown, operation.value = number or b"", number

    return act


def make_handle(act: Callable[[Operation], None]) -> tuple[Counters, FakeConnection]:
    connection: Any = FakeConnection(act)
    return Counters(connection, "default", None), connection


def test_incr_and_decr_send_the_amount_and_return_the_count() -> None:
    counters, connection = make_handle(responds_with(b"41"))
    assert (counters.incr("k"), counters.incr("k", 5), counters.decr("k", 2)) == (41, 41, 41)
    assert [operation.by for operation in connection.seen] == [1, 5, -2]
    assert {operation.key for operation in connection.seen} == {b"k"}


def test_incr_sends_its_ttl() -> None:
    counters, connection = make_handle(responds_with(b"1"))
    counters.incr("k", ttl=60)
    counters.incr("k")
    assert [operation.ttl_ms for operation in connection.seen] == [60_000, 0]


def test_an_absent_counter_reads_as_zero() -> None:
    assert make_handle(responds_with(None))[0].get_count("k") == 0
    assert make_handle(responds_with(b"-7"))[0].get_count("k") == -7


def test_get_count_rejects_a_value_that_is_not_an_integer() -> None:
    with pytest.raises(InvalidRequest, match="not an integer"):
        make_handle(responds_with(b"text"))[0].get_count("k")


def test_an_invalid_amount_is_rejected_before_it_is_sent() -> None:
    counters, connection = make_handle(responds_with(b"1"))
    with pytest.raises(TypeError, match="by must be an int"):
        counters.incr("k", 1.5)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="by must be between"):
        counters.incr("k", 1 << 62)
    assert connection.seen == []


def test_an_unacknowledged_increment_raises_uncertain() -> None:
    def lose(operation: Operation) -> None:
        operation.error = Uncertain("no answer in time")

    with pytest.raises(Uncertain) as raised:
        make_handle(lose)[0].incr("k")
    assert not raised.value.retry_safe


def test_async_counters_increment_decrement_and_read() -> None:
    async def test() -> None:
        connection: Any = AsyncFakeConnection(responds_with(b"3"))
        counters = AsyncCounters(connection, "default", None)
        assert await counters.incr("k", 3) == await counters.decr("k") == 3
        assert await counters.get_count("k") == 3
        assert [operation.by for operation in connection.seen[:2]] == [3, -1]

    asyncio.run(test())
