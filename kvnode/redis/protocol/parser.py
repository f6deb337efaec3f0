"""Splits the bytes of a Redis connection into commands.

hiredis parses the commands. It is written for a server's replies, though: it trusts every length,
accepts nested arrays, and knows no inline commands. This module therefore checks each length line
first, and passes on only bytes that belong to an array of strings within the limits.

Invariants:
- No memory is allocated on the strength of a length that has not been checked.
- The result does not depend on how the bytes were divided into reads.
- The first line of an HTTP request is never returned as a command.
"""

from __future__ import annotations

import re
from typing import Final

import hiredis

INLINE_BYTES_MAX: Final = 64 << 10
"""The length limit of an inline command, which is a line of words as typed into telnet."""
ARGUMENT_COST: Final = 64
"""The bytes that each argument counts in addition to its length, for the object that holds it."""
_LENGTH_LINE_BYTES = 24
_KEPT_BUFFER_BYTES = 4 << 10
"""After a larger command the reader is replaced, because an idle one never shrinks its buffer."""

_ARRAY = re.compile(rb"\*(-?[1-9]\d{0,17}|0)\r\n")
_STRING = re.compile(rb"\$([1-9]\d{0,17}|0)\r\n")
_HTTP = re.compile(rb"(?i)\A(?:POST\b|Host:)|\sHTTP/\d(?:\.\d)?\s*\Z")
_WORD = re.compile(
    rb"""([^\s"']*+)(?:"((?:[^"\\]|\\.)*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL
)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """The input is malformed or too large, so the connection must be closed."""


class HttpRequest(ProtocolError):
    """The input is an HTTP request. A web page may have made a browser send it."""


class CommandParser:
    """The unparsed input of one connection."""

    __slots__ = (
        "_data", "_missing_arguments", "_missing_bytes", "_reader", "buffered_bytes",
        "command_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self._data = bytearray()
        self._reader = hiredis.Reader()
        self._missing_arguments = 0
        """The arguments of the current command whose length lines have not arrived."""
        self._missing_bytes = 0
        """The bytes of the current argument that have not arrived."""
        self.command_bytes = 0
        """The declared size so far of the command that is being parsed, or of the last one."""
        self.buffered_bytes = 0
        """The memory held by input that has not been returned as a command."""

    def feed(self, data: bytes | bytearray) -> None:
        """Add input."""
        self._data += data
        self.buffered_bytes += len(data)

    def next_command(self, max_bytes: int) -> list[bytes] | None:
        """Return the arguments of the next command, or None if it has not arrived completely.

        Raises:
            ProtocolError: The input is malformed, or the command is larger than `max_bytes`.
        """
        data, arguments = self._data, None
        while data:
            if self._missing_arguments or self._missing_bytes:
                arguments = self._continue_array(0, max_bytes)
            elif data[0] != 0x2A:  # "*"
                if (words := self._inline()) == []:
                    continue
                arguments = words
            elif (header := _ARRAY.match(data)) is None:
                self._require_unfinished(0, "invalid multibulk length")
            elif (count := int(header[1])) > 0:
                self._missing_arguments, self.command_bytes = count, count * ARGUMENT_COST
                arguments = self._continue_array(header.end(), max_bytes)
            else:
                del data[: header.end()]
                continue
            break
        self.buffered_bytes = len(data)
        if self._missing_arguments or self._missing_bytes:
            self.buffered_bytes += self.command_bytes - self._missing_bytes
        return arguments

    def _continue_array(self, at: int, max_bytes: int) -> list[bytes] | None:
        """Check the length lines from `at` on, and pass the checked bytes to hiredis."""
        data, missing, size = self._data, self._missing_arguments, self.command_bytes
        at, end = at + self._missing_bytes, len(data)
        while missing and at < end and size <= max_bytes:
            if (header := _STRING.match(data, at)) is None:
                if data[at] != 0x24:  # "$"
                    raise ProtocolError(f"expected '$', got {chr(data[at])!r}")
                self._require_unfinished(at, "invalid bulk length")
                break
            length = int(header[1])
            missing, size, at = missing - 1, size + length, header.end() + length + 2
        if size > max_bytes:
            raise ProtocolError(
                f"a command must be at most {max_bytes:,} bytes, got at least {size:,}"
            )
        checked = at if at < end else end
        self._missing_arguments, self._missing_bytes = missing, at - checked
        self.command_bytes = size
        self._reader.feed(data, 0, checked)  # type: ignore[arg-type]  # It takes any buffer.
        del data[:checked]
        arguments: list[bytes] | None = self._reader.gets() or None
        if size > _KEPT_BUFFER_BYTES and arguments is not None:
            self._reader = hiredis.Reader()
        return arguments

    def _require_unfinished(self, at: int, error: str) -> None:
        """Raise an error unless the bytes from `at` on can still become a valid length line."""
        if len(self._data) - at > _LENGTH_LINE_BYTES or self._data.find(b"\n", at) >= 0:
            raise ProtocolError(error)

    def _inline(self) -> list[bytes] | None:
        end = self._data.find(b"\n", 0, INLINE_BYTES_MAX + 1)
        if end < 0:
            if len(self._data) > INLINE_BYTES_MAX:
                raise ProtocolError("too big inline request")
            return None
        line = bytes(self._data[:end]).strip()
        del self._data[: end + 1]
        if _HTTP.search(line):
            raise HttpRequest("this port serves gRPC and the Redis protocol, not HTTP/1")
        self.command_bytes = end
        return _split_words(line)


def _split_words(line: bytes) -> list[bytes]:
    """Split an inline command, whose words may be quoted as in redis-cli."""
    words, at = [], 0
    while at < len(line):
        if (word := _WORD.match(line, at)) is None:
            raise ProtocolError("unbalanced quotes in request")
        plain, double_quoted, single_quoted = word.groups(b"")
        words.append(
            plain + _ESCAPE.sub(_unescape, double_quoted) + single_quoted.replace(b"\\'", b"'")
        )
        at = word.end()
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 16)]) if escape[1] else _ESCAPED.get(escape[2], escape[2])
