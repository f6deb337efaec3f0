"""What a connection remembers between WATCH and EXEC.

No node sees all writes of a key, so EXEC cannot be notified of them. It compares instead: the state
of each key with its state at WATCH, and the replies of reads with those that the client has got.
kvnode.redis.isolation.watching does that.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import ExitStack
from typing import NamedTuple

from kvnode.redis.protocol.parser import ARGUMENT_COST
from kvnode.redis.protocol.replies import Reply, encode

WATCHED_KEYS_MAX = 1_024
"""The most keys that a connection can watch."""
WATCH_BYTES_MAX = 8 << 20
"""The most memory for a connection's watched keys and the reads that EXEC must repeat."""
_ENTRY_BYTES = 256
_WITHOUT_MEMBERS = frozenset(
    {"EXISTS", "EXPIRETIME", "PEXPIRETIME", "PTTL", "TOUCH", "TTL", "TYPE", "WATCH"}
)
"""The reads whose replies follow from a key's own record."""
_NOT_REPEATABLE = frozenset(
    {"EVALSHA_RO", "EVAL_RO", "HRANDFIELD", "SRANDMEMBER", "XREAD", "ZRANDMEMBER"}
)


class KeyState(NamedTuple):
    """The state of a key, reduced to hashes. That of an absent key is empty."""

    record: bytes = b""
    """Stands for the key's type and expiry, and for a string's value and version."""
    members: int = 0
    """Stands for the members of a typed key."""


class Watch:
    """The watched keys of a connection, and its reads of them."""

    def __init__(self) -> None:
        self.states: dict[tuple[str, bytes], KeyState] = {}
        """The state at WATCH, by keyspace and key."""
        self.reads: dict[tuple[str, tuple[bytes, ...]], bytes] = {}
        """The hash of each read's reply, by keyspace and arguments."""
        self.has_changed = False
        """Whether EXEC must fail, because a change has been seen or cannot be ruled out."""
        self.size = 0
        self.turns = ExitStack()
        """Its places in the queues of contended keys (kvnode.redis.isolation.contention)."""

    @property
    def is_full(self) -> bool:
        """Whether a read could not be remembered."""
        return self.size > WATCH_BYTES_MAX

    def add(self, keyspace: str, key: bytes, state: KeyState) -> None:
        """Watch another key."""
        self.states[keyspace, key] = state
        self.size += len(key) + _ENTRY_BYTES

    def note(
        self, keyspace: str, name: str, arguments: list[bytes], keys: Sequence[bytes],
        reply: Reply, *, is_read: bool,
    ) -> None:  # fmt: skip
        """Remember a command that has succeeded or met another type, if it used a watched key."""
        watched = [(keyspace, key) for key in keys if (keyspace, key) in self.states]
        if not watched or name in _WITHOUT_MEMBERS or self.is_full:
            return
        # Repeating a read of other keys too would make a change of those keys fail the EXEC.
        if is_read and name not in _NOT_REPEATABLE and len(watched) == len(keys):
            read, digest = (keyspace, tuple(arguments)), digest_of(reply)
            if read not in self.reads:
                self.size += sum(map(len, arguments)) + ARGUMENT_COST * len(arguments)
                self.size += _ENTRY_BYTES
            self.has_changed |= self.reads.setdefault(read, digest) != digest


def digest_of(reply: Reply) -> bytes:
    """Return a hash that differs for different replies."""
    parts: list[bytes] = []
    encode(reply, 3, parts)
    return hashlib.blake2b(b"".join(parts), digest_size=16).digest()
