"""`touch` and `ttl`, on a fake connection."""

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
from tests.support.fakes.connection import NOW_MS, AsyncFakeConnection, FakeConnection


def make_handle(act: Callable[[Operation], None]) -> tuple[Expiry, FakeConnection]:
    connection: Any = FakeConnection(act)
    return Expiry(connection, "default", None), connection


def expires_at(expires_ms: int | None) -> Callable[[Operation], None]:
    """Answer a get with a winner that has this expiry and a losing sibling, or None for absent."""

    def act(operation: Operation) -> None:
        lost = pb.Sibling(value=b"old", expires_ms=NOW_MS + 7)
        won = pb.Sibling(value=b"v", expires_ms=expires_ms or 0, won=True)
        operation.value = None if expires_ms is None else b"v"
        operation.detail = pb.Detail(siblings=[lost, won])

    return act


def test_touch_sends_the_ttl_and_no_value() -> None:
    values, connection = make_handle(lambda _: None)
    assert values.touch("session:1", ttl=1.5, w=3) is True
    (operation,) = connection.seen
    assert (operation.ttl_ms, operation.value, operation.quorum) == (1_500, None, 3)
    assert operation.is_put
    assert operation.flags == pb.PUT_TOUCH


def test_touch_returns_false_for_an_absent_key() -> None:
    def act(operation: Operation) -> None:
        operation.shown = b"0"

    assert make_handle(act)[0].touch("k", ttl=1) is False


@pytest.mark.parametrize(
    ("expires_ms", "left"), [(NOW_MS + 2_500, 2.5), (NOW_MS - 1, 0.0), (0, math.inf), (None, None)]
)
def test_ttl_returns_the_remaining_seconds_of_the_winning_version(
    expires_ms: int | None, left: float | None
) -> None:
    values, connection = make_handle(expires_at(expires_ms))
    assert values.ttl("k") == left
    assert connection.seen[0].flags == GET_EXPLAIN


def test_touch_and_ttl_raise_the_operations_error() -> None:
    def act(operation: Operation) -> None:
        operation.error = Unavailable("nobody is there")

    with pytest.raises(Unavailable):
        make_handle(act)[0].touch("k", ttl=1)
    with pytest.raises(Unavailable):
        make_handle(act)[0].ttl("k")


def test_async_touch_and_ttl_return_their_results() -> None:
    connection: Any = AsyncFakeConnection(expires_at(NOW_MS + 1_000))
    values = AsyncExpiry(connection, "default", None)

    async def calls() -> tuple[bool, float | None]:
        return await values.touch("k", ttl=1), await values.ttl("k")

    assert asyncio.run(calls()) == (True, 1.0)
