"""The stored form of a list: the positions of its items, and the claims that replace them.

A member's name is its position, and the list is in the order of the names:

    "l" | u64 big-endian: 2^63 + timestamp for RPUSH, 2^63 - timestamp for LPUSH | random bytes

The further items of a push have the following names, counted as numbers. An inserted item has a
name between those of its neighbours, which can be longer. A member's value is the item itself,
unless it begins with a zero byte:

    00 00 | item
    00 01 | command id | u64 the item's timestamp | u64 destination's timestamp |
            u16 bytes of the destination | u8 bytes of its position | destination | position | item
"""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple

from kvnode.core.typed_keys import CLAIM_HEAD, CLAIM_MARK, RETURNING, KeyType
from kvproto.policy.command_retries import CALL_ID_BYTES

FIRST: Final = KeyType.LIST.letter
"""Sorts before every position."""
LAST: Final = bytes((KeyType.LIST + 1,))
"""Sorts after every position."""
POSITION_END: Final = 1 << 62
"""A client's position is below this, which leaves room for the ones that follow it."""
COMMAND_ID_BYTES = 12
CLAIM_BYTES = 64
"""A claim is at most this much larger than its item, not counting the key that it moves to."""
_UNIQUE_BYTES = 6
_GROWN_NAME_BYTES = 256
"""A name of this length no longer grows when its item is requeued, which can happen many times."""
_MIDDLE = 1 << 63
_ESCAPED = b"\0\0"


class Destination(NamedTuple):
    """Where a move puts its item. Every attempt writes the same position with the same stamp."""

    key: bytes
    name: bytes
    stamp: int


class Claim(NamedTuple):
    """An item that a command has taken, and whose delivery is not confirmed yet."""

    command: bytes
    item: bytes
    written: int
    """The item's timestamp. A claim is newer, and so may survive a DEL that removed its item."""
    destination: Destination | None = None

    def encoded(self) -> bytes:
        """Return the value that replaces the item."""
        key, name, stamp = self.destination or (b"", b"", 0)
        head = CLAIM_HEAD.pack(self.command, self.written, stamp, len(key), len(name))
        return b"".join((CLAIM_MARK, head, key, name, self.item))


def command_id(call_id: bytes, attempt: int) -> bytes:
    """Return the command id of an attempt of a client's pop. Any other command has a random id."""
    return call_id + attempt.to_bytes(COMMAND_ID_BYTES - CALL_ID_BYTES)


def follows(command: bytes, other: bytes) -> bool:
    """Return whether a command may take over the claims of another, or of itself.

    A delayed attempt must not take those of its retry, whose client may have the item.
    """
    return command[:CALL_ID_BYTES] == other[:CALL_ID_BYTES] and command >= other != RETURNING


def stored(item: bytes) -> bytes:
    """Return the value that holds an item."""
    return _ESCAPED + item if item[:1] == b"\0" else item


def item_in(value: bytes) -> bytes:
    """Return the item in a value that is not a claim."""
    return value.removeprefix(_ESCAPED)


def claim_in(value: bytes) -> Claim | None:
    """Return the claim in a value, or None if the value is an item."""
    at = len(CLAIM_MARK) + CLAIM_HEAD.size
    if not value.startswith(CLAIM_MARK) or len(value) < at:
        return None
    command, written, stamp, key_bytes, name_bytes = CLAIM_HEAD.unpack_from(value, len(CLAIM_MARK))
    middle, end = at + key_bytes, at + key_bytes + name_bytes
    destination = Destination(value[at:middle], value[middle:end], stamp) if key_bytes else None
    return Claim(command, value[end:], written, destination)


def position(stamp: int, is_right: bool, unique: bytes) -> bytes:
    """Return the name of the first item of a push, given its timestamp and its random bytes."""
    number = _MIDDLE + stamp if is_right else _MIDDLE - stamp
    # Counting on from this number in either direction does not change the timestamp.
    middling = (1 << 46) + (int.from_bytes(unique[:_UNIQUE_BYTES]) >> 1)
    return FIRST + number.to_bytes(8) + middling.to_bytes(_UNIQUE_BYTES)


def names_from(first: bytes, count: int) -> list[bytes]:
    """Return the names of the items of a push, given the first one."""
    number, step = int.from_bytes(first), 1 if offset_of(first) > 0 else -1
    return [(number + step * at).to_bytes(len(first)) for at in range(count)]


def distance(left: bytes, right: bytes) -> int:
    """Return a number that grows with the gap between two names."""
    size = len(FIRST) + 8 + _UNIQUE_BYTES
    low, high = (int.from_bytes(each[:size].ljust(size, b"\0")) for each in (left, right))
    return high - low


def offset_of(name: bytes) -> int:
    """Return the timestamp in a position, which is negative at the left end."""
    return int.from_bytes(name[1:9].ljust(8, b"\0")) - _MIDDLE


def between(left: bytes, right: bytes, random: Random) -> bytes:
    """Return a new name between two names. It grows by a bit each time that a gap is halved."""
    for size in range(9, max(len(left), len(right)) + 2):
        low, high = (int.from_bytes(each[:size].ljust(size, b"\0")) for each in (left, right))
        if high - low > 1:
            break
    # The name does not end in a zero byte, so that there is room between it and `left`.
    return ((low + high) // 2).to_bytes(size) + random.randbytes(_UNIQUE_BYTES - 1) + b"\x80"


def requeued(name: bytes) -> bytes:
    """Return the position to which an item returns, which directly follows its old one."""
    if len(name) < _GROWN_NAME_BYTES:
        return after(name)
    return (int.from_bytes(name) + 1).to_bytes(len(name))


def after(name: bytes) -> bytes:
    """Return the exclusive end of a range whose last name is `name`."""
    return name + b"\0"
