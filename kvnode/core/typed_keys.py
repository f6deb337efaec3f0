"""The types of typed keys, and the reserved bytes by which their records are recognized.

A *typed key* is a hash, a set, a sorted set, a list, a stream or a HyperLogLog. The key's own
record holds a *header*. Its *members* are entries of the collection with the same name, whose keys
begin with `MEMBER_MARK` and a letter. See docs/internals/data-types.md.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

from kvproto.formats.reserved import MARK

MEMBER_MARK: Final = MARK + b"m\0"
"""The start of the entry keys that hold members. Calls on collections neither see nor take them."""
TYPED_MARK: Final = MARK + b"typed\0"
"""The start of the value that a header has inside a node. No client receives that value."""
SCORE_BOUNDS: Final = b"j"
"""The name of the entry that holds a sorted set's bounds (kvnode.redis.typed.zsets.bounds)."""
CLAIM_MARK: Final = b"\0\1"
"""The start of a claim, which replaces an item of a list while a command takes that item."""
CLAIM_HEAD: Final = struct.Struct("<12sQQHB")
"""The fields that follow `CLAIM_MARK`. kvnode.redis.state.list_entries describes them."""
RETURNING: Final = bytes(12)
"""The command id of a claim whose item is being requeued."""


class KeyType(IntEnum):
    """The type of a typed key. The number is stored, and is also the letter of its members."""

    HASH = ord("h")
    LIST = ord("l")
    HYPERLOGLOG = ord("p")
    SET = ord("s")
    STREAM = ord("x")
    SORTED_SET = ord("z")

    @property
    def letter(self) -> bytes:
        """The byte that follows `MEMBER_MARK` in the entry keys of this type's members."""
        return bytes((self,))

    @property
    def word(self) -> str:
        """The type's name in scan results and exported files. Programs compare it."""
        return self.name.lower()

    @property
    def label(self) -> str:
        """The type's name in a sentence."""
        return "HyperLogLog" if self is KeyType.HYPERLOGLOG else self.name.lower().replace("_", " ")


class MemberKey(bytes):
    """An entry key, or a prefix of such keys, that may begin with `MEMBER_MARK`.

    No decoder of a client's request creates this type, so only the node can reach members.
    """

    __slots__ = ()


def type_in(value: bytes | None) -> KeyType | None:
    """Return the type that a header's value names, or None for any other value."""
    if value is None or value[:-1] != TYPED_MARK:
        return None
    return _TYPES.get(value[-1])


def type_of_member(entry: bytes) -> KeyType | None:
    """Return the type whose letter follows `MEMBER_MARK` in an entry key, or None for no type's."""
    return _TYPES.get(entry[len(MEMBER_MARK)]) if len(entry) > len(MEMBER_MARK) else None


def is_pop_claim(entry: bytes, value: bytes) -> bool:
    """Return whether an entry holds a claim on a list's item that moves to no other list."""
    is_claim = entry.startswith(MEMBER_MARK + KeyType.LIST.letter) and value.startswith(CLAIM_MARK)
    if not is_claim or len(value) < len(CLAIM_MARK) + CLAIM_HEAD.size:
        return False
    _, _, _, destination_bytes, _ = CLAIM_HEAD.unpack_from(value, len(CLAIM_MARK))
    return not destination_bytes


def wrong_type(found: KeyType) -> str:
    """Return the message for a call that needs a value and has found a typed key."""
    return f"wrong type: the key holds a {found.label}, which is not a plain value"


_TYPES: Final = {int(each): each for each in KeyType}
