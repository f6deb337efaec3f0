"""Splitting a Redis connection's bytes into commands."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.redis.protocol.parser import INLINE_BYTES_MAX, CommandParser, HttpRequest, ProtocolError
from tests.support.clients.resp import packed


def parse(*reads: bytes, max_bytes: int = 1 << 20) -> list[list[bytes]]:
    parser, commands = CommandParser(), []
    for data in reads:
        parser.feed(data)
        while (command := parser.next_command(max_bytes)) is not None:
            commands.append(command)
    return commands


@pytest.mark.slow
@given(st.lists(st.lists(st.binary(max_size=20), min_size=1, max_size=5)), st.integers(1, 40))
def test_commands_do_not_depend_on_how_the_bytes_are_divided(commands, size) -> None:
    data = b"".join(packed(*command) + b"*0\r\n\r\n" for command in commands)
    assert parse(*(data[at : at + size] for at in range(0, len(data), size))) == commands


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"PING\n", [b"PING"]),
        (b"  set a   b \r\n", [b"set", b"a", b"b"]),
        (b'set a "x \\x41\\n\\"" \'it\\\'s\' ""\r\n', [b"set", b"a", b'x A\n"', b"it's", b""]),
    ],
)
def test_inline_commands_are_split_as_redis_does(line, words) -> None:
    assert parse(line, packed("PING")) == [words, [b"PING"]]


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*4000000000\r\n", "at most 1,048,576 bytes"),
        (b"*1\r\n$4000000000\r\n", "at most 1,048,576 bytes"),
        (b"*1\r\n*4000000000\r\n", "expected '\\$', got '\\*'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*" + b"1" * 100, "invalid multibulk length"),
        (b'get "a\r\n', "unbalanced quotes"),
        (b'get "a"b\r\n', "unbalanced quotes"),
        (b"a" * (INLINE_BYTES_MAX + 1), "too big inline request"),
    ],
    ids=lambda value: repr(value[:20]),
)
def test_malformed_or_oversized_input_is_refused_before_it_is_complete(data, error) -> None:
    with pytest.raises(ProtocolError, match=error):
        parse(data)


@pytest.mark.parametrize(
    "line", [b"POST / HTTP/1.1", b"SET /key HTTP/1.1", b"GET / HTTP/1.0", b"host: example"]
)
def test_http_request_is_never_a_command(line) -> None:
    with pytest.raises(HttpRequest):
        parse(line + b"\r\n")
