"""The replies of Redis commands, and their encoding in RESP 2 and RESP 3.

A command returns ordinary Python values, and does not know which version its client speaks.

| value | RESP 3 | RESP 2 |
|---|---|---|
| `bytes`, `str` | bulk string | bulk string |
| `int`, `bool` | integer | integer |
| `float` | double | bulk string |
| `None` | null | null bulk string |
| `list`, `tuple` | array | array |
| `dict` | map | array of keys and values |

The classes of this module cover the other types.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from itertools import chain
from typing import Any, Final, TypeAlias

from kvnode.core.messages.events import ErrorCode
from kvproto.formats.reasons import ErrorWithReason, Reason

QUOTED = 128
"""The most bytes of a client's argument that an error quotes."""
_COPIED_BYTES = 128
"""A copy of a string up to this size takes less memory than joining three pieces does."""


class Status(str):
    """A simple string, such as OK. It must not contain text from a client."""

    __slots__ = ()


class Text(str):
    """Text for people to read, such as that of INFO. RESP 3 sends it as a verbatim string."""

    __slots__ = ()


class Members(list[Any]):
    """An unordered collection. RESP 3 sends it as a set."""


class Pairs(list[tuple[Any, Any]]):
    """Pairs, such as members with their scores. RESP 2 sends them as one flat array."""


class Push(list[Any]):
    """A message that is not the reply to a command. RESP 2 sends it as an array."""


class Several(list[Any]):
    """Any number of replies to one command, which are sent one after the other."""


class Encoded(list[bytes]):
    """The pieces of a reply that is already encoded."""


class NullArray:
    """The absence of an array. RESP 2 distinguishes it from the absence of a string."""


class CommandError(ErrorWithReason):
    """An error reply. A command raises it, and the connection stays open.

    Args:
        message: What failed. Quote a client's input with `printable`, up to `QUOTED` bytes.
        code: The first word of the reply, by which clients choose an exception class.
        cause: The outcome for the node's metrics, if `code` does not determine it.
        reason: The specific cause, which only gRPC clients receive.
    """

    def __init__(
        self,
        message: str,
        code: str = "ERR",
        cause: ErrorCode | None = None,
        reason: Reason = Reason.OTHER,
    ) -> None:
        super().__init__(f"{code} {message}", reason)
        self.code, self.cause = code, cause

    @staticmethod
    def of_line(line: str) -> CommandError:
        """Return the error with exactly this text, whose first word is its code."""
        error = CommandError("", line.partition(" ")[0])
        error.args = (line,)
        return error


class WrongArity(CommandError):
    """The command with this name has a wrong number of arguments."""

    def __init__(self, name: str) -> None:
        shown_name = name.lower().replace(" ", "|")
        super().__init__(f"wrong number of arguments for '{shown_name}' command")
        self.name = name


class WrongType(CommandError):
    """The key has another type. A command must raise this before it has had any effect.

    Dispatch runs the command again if the key turns out to be a typed key without members.
    """

    def __init__(self) -> None:
        super().__init__(
            "Operation against a key holding the wrong kind of value",
            "WRONGTYPE",
            reason=Reason.WRONG_TYPE,
        )


Reply: TypeAlias = (
    bytes | str | int | float | Sequence[Any] | Mapping[Any, Any] | NullArray | CommandError | None
)

OK: Final = Status("OK")
NULL_ARRAY: Final = NullArray()


def float_text(number: float) -> bytes:
    """Return the shortest digits that identify a double, in the notation that Redis 7.2 chooses."""
    if number and number.is_integer() and abs(number) <= 1 << 62:
        return b"%d" % number
    text = repr(number).removesuffix(".0")
    if "e" not in text and len(text.partition(".")[2]) < 7:
        return text.encode()
    decimal = Decimal(text)
    last = decimal.adjusted() + 1 - len(decimal.as_tuple().digits)  # The last digit's exponent.
    size = abs(decimal.adjusted())
    is_plain = last <= 7 if last >= 0 else last > -7 or size < 4
    return format(decimal, "f" if is_plain else "e").encode()


def encode(reply: Any, protocol: int, out: list[bytes]) -> None:
    """Append the encoding of a reply to `out`, in RESP version `protocol`."""
    kind = type(reply)
    if kind is bytes:
        out += (b"$%d\r\n" % len(reply), reply, b"\r\n")
    elif kind is Status:
        out.append(b"+%b\r\n" % reply.encode())
    elif kind is int or kind is bool:
        out.append(b":%d\r\n" % reply)
    elif reply is None or kind is NullArray:
        out.append(b"_\r\n" if protocol == 3 else b"$-1\r\n" if reply is None else b"*-1\r\n")
    elif isinstance(reply, CommandError):
        # A line break would end the error early, and the rest would be read as another reply.
        line = str(reply).replace("\r", " ").replace("\n", " ")
        out.append(b"-%b\r\n" % line.encode(errors="replace"))
    elif kind is Text and protocol == 3:
        text = reply.encode()
        out += (b"=%d\r\ntxt:" % (len(text) + 4), text, b"\r\n")
    elif isinstance(reply, str):
        encode(reply.encode(), protocol, out)
    elif kind is float:
        digits = float_text(reply)
        out.append(
            b",%b\r\n" % digits if protocol == 3 else b"$%d\r\n%b\r\n" % (len(digits), digits)
        )
    elif kind is Encoded:
        out += reply
    elif kind is Pairs and protocol == 2:
        encode([each for pair in reply for each in pair], protocol, out)
    elif kind is dict:
        out.append(b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply)))
        _encode_all(chain.from_iterable(reply.items()), protocol, out)
    else:
        if kind is not Several:
            mark = _RESP3_MARKS.get(kind, b"*") if protocol == 3 else b"*"
            out.append(b"%b%d\r\n" % (mark, len(reply)))
        _encode_all(reply, protocol, out)


def _encode_all(replies: Iterable[Reply], protocol: int, out: list[bytes]) -> None:
    for reply in replies:
        if type(reply) is bytes and len(reply) <= _COPIED_BYTES:
            out.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
        else:
            encode(reply, protocol, out)


_RESP3_MARKS: Final[dict[type, bytes]] = {Members: b"~", Push: b">"}


def error_line(message: str, code: str = "ERR") -> bytes:
    """Return an encoded error, which is the same in RESP 2 and RESP 3."""
    parts: list[bytes] = []
    encode(CommandError(message, code), 2, parts)
    return b"".join(parts)
