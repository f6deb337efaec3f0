"""The evidence that lets a command read its own node's copy of a key instead of a quorum.

kvnode.core.requests.quorum.own_copy creates and checks it. It concerns a *prefix*: the top half of
a token, which a key shares with all its members and with the names of their latches.
"""

from __future__ import annotations

from typing import NamedTuple

PREFIX_BYTES = 4
PREFIX_SHIFT = 64 - 8 * PREFIX_BYTES
"""Shifting a token or a latch's name to the right by this many bits gives its prefix."""
_KEYS_MAX = 256


class ChangeLog:
    """The records with one prefix that have changed on this node while commands were watching."""

    __slots__ = ("_floor", "_keys", "position", "watchers")

    def __init__(self) -> None:
        self.watchers = 0
        self.position = self._floor = 0
        self._keys: dict[bytes, int] = {}

    def add(self, key: bytes) -> None:
        """Note that a record has changed."""
        if len(self._keys) == _KEYS_MAX:
            self.add_all()
        self._keys[key] = self.position = self.position + 1

    def add_all(self) -> None:
        """Note that any record may have changed."""
        self._floor = self.position = self.position + 1
        self._keys.clear()

    def has_changed(self, since: int, start: bytes, end: bytes) -> bool:
        """Return whether a record in [start, end) may have changed after the position `since`."""
        if since == self.position:
            return False
        changes = self._keys.items()
        return since < self._floor or any(at > since and start <= x < end for x, at in changes)


class LeafMatch(NamedTuple):
    """States that a peer and this node held the same records while a command held its latch."""

    peer: int
    epoch: int
    log: ChangeLog
    since: int
    """The position of `log` when the command requested its latch."""
