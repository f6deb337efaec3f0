"""touch and ttl, as programs call them: kvclient._api.expiry, over a port of the test's."""

# ruff: noqa: ASYNC109 -- a time-out on every call is part of the interface
from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from kvclient._api.async_expiry import AsyncExpiry
from kvclient._api.expiry import Expiry
from kvclient._routing.operation import GET_EXPLAIN, Operation
from kvclient.errors import Unavailable
from kvproto import kv_pb2 as pb

NOW_MS = 1_700_000_000_000


class Port:
    """Answers each operation as a test says."""

    def __init__(self, act: Callable[[Operation], None]) -> None:
        self._act = act
        self.seen: list[Operation] = []

    def finish(
        self, operation: Operation, timeout: float | None, session: object, **_: bool
    ) -> None:
        self.seen.append(operation)
        self._act(operation)

    def wall_ms(self) -> int:
        return NOW_MS


class AsyncPort(Port):
    async def finish(  # type: ignore[override]
        self, operation: Operation, timeout: float | None, session: object, **_: bool
    ) -> None:
        super().finish(operation, timeout, session)


def place(act: Callable[[Operation], None]) -> tuple[Expiry, Port]:
    port: Any = Port(act)
    return Expiry(port, "default", None), port


def ends(expires_ms: int | None) -> Callable[[Operation], None]:
    """Answer a get with a value that expires then, beside one that lost; None: it is absent."""

    def act(operation: Operation) -> None:
        lost = pb.Sibling(value=b"old", expires_ms=NOW_MS + 7)
        won = pb.Sibling(value=b"v", expires_ms=expires_ms or 0, won=True)
        operation.value = None if expires_ms is None else b"v"
        operation.detail = pb.Detail(siblings=[lost, won])

    return act


def test_a_touch_says_how_long_and_sends_no_value() -> None:
    values, port = place(lambda _: None)
    assert values.touch("session:1", ttl=1.5, w=3) is True
    (operation,) = port.seen
    assert (operation.ttl_ms, operation.value, operation.quorum) == (1_500, None, 3)
    assert operation.is_put
    assert operation.flags == pb.PUT_TOUCH


def test_a_touch_of_nothing_says_so() -> None:
    def act(operation: Operation) -> None:
        operation.shown = b"0"

    assert place(act)[0].touch("k") is False


@pytest.mark.parametrize(
    ("expires_ms", "left"), [(NOW_MS + 2_500, 2.5), (NOW_MS - 1, 0.0), (0, math.inf), (None, None)]
)
def test_ttl_is_what_the_value_has_left(expires_ms: int | None, left: float | None) -> None:
    values, port = place(ends(expires_ms))
    assert values.ttl("k") == left
    assert port.seen[0].flags == GET_EXPLAIN


def test_errors_are_raised() -> None:
    def act(operation: Operation) -> None:
        operation.error = Unavailable("nobody is there")

    with pytest.raises(Unavailable):
        place(act)[0].touch("k")
    with pytest.raises(Unavailable):
        place(act)[0].ttl("k")


def test_the_async_ones_do_the_same() -> None:
    port: Any = AsyncPort(ends(NOW_MS + 1_000))
    values = AsyncExpiry(port, "default", None)

    async def calls() -> tuple[bool, float | None]:
        return await values.touch("k", ttl=1), await values.ttl("k")

    assert asyncio.run(calls()) == (True, 1.0)
