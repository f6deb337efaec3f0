"""Which arguments the client rejects before it sends anything, and with which error."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from kvclient import errors
from kvclient._calls import validation
from kvclient._routing.operation import PUT_EXPLICIT
from kvproto import kv_pb2 as pb


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("", "key must be 1 to 4,096 bytes, got 0"),
        (b"k" * 4097, "key must be 1 to 4,096 bytes, got 4,097"),
        ("é" * 2049, "key must be 1 to 4,096 bytes, got 4,098"),
        ("\ud800", "key must be valid Unicode, or bytes"),
    ],
)
def test_a_key_out_of_range_is_refused_with_the_range(key: str | bytes, message: str) -> None:
    with pytest.raises(errors.InvalidRequest, match=message):
        validation.key_bytes(key)


@pytest.mark.parametrize("key", ["../../etc/passwd", "a\0b", "a\nb", b"\xff", "k" * 4096])
def test_keys_with_unusual_characters_are_accepted_unchanged(key: str | bytes) -> None:
    assert validation.key_bytes(key) == (key.encode() if isinstance(key, str) else key)


@pytest.mark.parametrize("value", [b"v", bytearray(b"v"), memoryview(b"v")])
def test_bytes_like_values_are_accepted(value: Any) -> None:
    assert validation.value_bytes(value) == b"v"


def get_many(keys: Any) -> object:
    return validation.gets("default", keys, None)


def put_many(items: Any) -> object:
    return validation.puts("default", items, None, ttl=None)


@pytest.mark.parametrize(
    ("check", "argument"),
    [
        (validation.key_bytes, 7),
        (validation.key_bytes, bytearray(b"k")),
        (validation.value_bytes, "text"),
        (validation.value_bytes, None),
        (validation.ttl_milliseconds, "1"),
        (validation.ttl_milliseconds, True),
        (validation.explicit_context, "text"),
        (validation.keyspace_name, b"bytes"),
        (get_many, "key"),
        (get_many, b"bytes"),
        (get_many, ["k", 7]),
        (put_many, "key"),
        (put_many, b"bytes"),
        (put_many, [("k", b"v"), ("l", "text")]),
        (lambda r: validation.quorum("r", r), "two"),
        (lambda r: validation.quorum("r", r), True),
        (lambda t: validation.timeout_seconds(t, 1.0), "5"),
    ],
)
def test_a_wrong_type_is_a_type_error(check: Any, argument: Any) -> None:
    with pytest.raises(TypeError, match="must be"):
        check(argument)


def check_timeout(timeout: float) -> float:
    return validation.timeout_seconds(timeout, 1.0)


def check_quorum(count: int) -> int:
    return validation.quorum("r", count)


@pytest.mark.parametrize(
    ("check", "argument"),
    [
        *((validation.ttl_milliseconds, ttl) for ttl in (0, -1, float("nan"), -float("inf"), 1e10)),
        *((check_timeout, timeout) for timeout in (0, -1, float("nan"))),
        *((check_quorum, count) for count in (-1, 0, 2**31)),
        (validation.keyspace_name, ""),
        (validation.keyspace_name, "k" * 256),
        (validation.keyspace_name, "\udcff"),
    ],
)
def test_a_value_out_of_range_is_an_invalid_request(check: Any, argument: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match="must be"):
        check(argument)


def test_a_very_long_timeout_is_capped() -> None:
    assert validation.timeout_seconds(10**9, 1.0) == 3600.0
    assert validation.timeout_seconds(float("inf"), 1.0) == 3600.0


def test_a_tiny_ttl_is_rounded_up_to_one_millisecond() -> None:
    assert validation.ttl_milliseconds(0.0001) == 1


def test_any_given_context_is_flagged_as_explicit_even_if_empty() -> None:
    assert validation.put("default", "k", b"v", None).flags == 0
    assert validation.put("default", "k", b"v", None, context=b"").flags == PUT_EXPLICIT
    assert validation.put("default", "k", b"v", None, context=b"c").flags == PUT_EXPLICIT
    assert validation.delete("default", "k", None).flags == pb.PUT_DELETE
    deletion = validation.delete("default", "k", 2, context=b"c")
    assert deletion.flags == pb.PUT_DELETE | PUT_EXPLICIT
    assert deletion.quorum == 2


def test_a_generator_of_items_is_consumed_lazily() -> None:
    taken: list[int] = []

    def pairs() -> Iterator[tuple[str, bytes]]:
        for number in range(3):
            taken.append(number)
            yield f"k{number}", b"v"

    puts = validation.puts("default", pairs(), None, ttl=None)
    assert taken == []
    key, put = next(puts)
    assert (key, put.key, taken) == ("k0", b"k0", [0])
