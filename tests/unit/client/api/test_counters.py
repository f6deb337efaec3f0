"""incr, decr and get_count, as programs call them: kvclient._api.counters, over a port of the
test's."""

# ruff: noqa: ASYNC109 -- a time-out on every call is part of the interface
from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from kvclient._api.async_counters import AsyncCounters
from kvclient._api.counters import Counters
from kvclient._routing.operation import Operation
from kvclient.errors import InvalidRequest, Uncertain


class Port:
    """Answers each operation as a test says."""

    def __init__(self, act: Callable[[Operation], None]) -> None:
        self._act = act
        self.seen: list[Operation] = []

    def finish(self, operation: Operation, timeout: float | None, session: object) -> None:
        self.seen.append(operation)
        self._act(operation)


class AsyncPort(Port):
    async def finish(  # type: ignore[override]
        self, operation: Operation, timeout: float | None, session: object
    ) -> None:
        super().finish(operation, timeout, session)


def shows(number: bytes | None) -> Callable[[Operation], None]:
    def act(operation: Operation) -> None:
        operation.shown, operation.value = number or b"", number

    return act


def place(act: Callable[[Operation], None]) -> tuple[Counters, Port]:
    port: Any = Port(act)
    return Counters(port, "default", None), port


def test_incr_and_decr_say_what_to_add_and_return_the_number() -> None:
    counters, port = place(shows(b"41"))
    assert (counters.incr("k"), counters.incr("k", 5), counters.decr("k", 2)) == (41, 41, 41)
    assert [operation.by for operation in port.seen] == [1, 5, -2]
    assert {operation.key for operation in port.seen} == {b"k"}


def test_a_counter_can_end_with_its_window() -> None:
    counters, port = place(shows(b"1"))
    counters.incr("k", ttl=60)
    counters.incr("k")
    assert [operation.ttl_ms for operation in port.seen] == [60_000, 0]


def test_a_counter_that_nobody_has_counted_in_is_at_nothing() -> None:
    assert place(shows(None))[0].get_count("k") == 0
    assert place(shows(b"-7"))[0].get_count("k") == -7


def test_a_key_that_holds_something_else_is_no_counter() -> None:
    with pytest.raises(InvalidRequest, match="not an integer"):
        place(shows(b"text"))[0].get_count("k")


def test_what_cannot_be_added_is_refused_before_it_is_sent() -> None:
    counters, port = place(shows(b"1"))
    with pytest.raises(TypeError, match="by must be an int"):
        counters.incr("k", 1.5)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="by must be between"):
        counters.incr("k", 1 << 62)
    assert port.seen == []


def test_an_increment_that_may_count_yet_says_so() -> None:
    def lose(operation: Operation) -> None:
        operation.error = Uncertain("no answer in time")

    with pytest.raises(Uncertain):
        place(lose)[0].incr("k")


def test_coroutines_count_alike() -> None:
    async def test() -> None:
        port: Any = AsyncPort(shows(b"3"))
        counters = AsyncCounters(port, "default", None)
        assert await counters.incr("k", 3) == await counters.decr("k") == 3
        assert await counters.get_count("k") == 3
        assert [operation.by for operation in port.seen] == [3, -1, None]

    asyncio.run(test())
