"""The interface between the store and a value type.

A type answers two questions about the versions of a key: which of them survive a merge, and what a
reader sees of them. A convergent type (`Crdt`) derives both answers from operations on its state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import reduce
from typing import Generic, NamedTuple, TypeVar

from kvnode.core.versions.dvvset import Dot, Version

State = TypeVar("State")


class EncodedState(NamedTuple):
    """A CRDT's state, as a version stores it."""

    value: bytes
    is_tombstone: bool


class CleanupRule(ABC):
    """What a CRDT may discard once all its replicas agree (kvnode.core.jobs.reaping.cleanup)."""

    @abstractmethod
    def due(self, versions: Sequence[Version]) -> int | None:
        """Return the cutoff from which a key needs cleanup, in ms since 1970, or None for never."""

    @abstractmethod
    def clean(self, versions: Sequence[Version], cutoff_ms: int) -> EncodedState | None:
        """Return the state that replaces a key's versions, or None if there is nothing to discard.

        Args:
            versions: The versions of all replicas, which include every update up to the cutoff.
            cutoff_ms: A time that has passed on every node's clock.
        """


class ValueType(ABC):
    """The rules for merging and reading the versions of one type of value, such as counters."""

    tag: int
    """The `type_tag` of this type's versions. It is stored, so it must never change."""
    is_convergent: bool
    """Whether the type is a CRDT, whose concurrent versions merge into one value. Such versions are
    never in conflict, and are not superseded by contexts, timestamps, votes or write ids.
    """
    rule: str
    """The text that `get --explain` shows when a key of this type has no conflict."""

    @abstractmethod
    def supersede(self, kept: dict[Dot, Version], merged: Sequence[Version]) -> None:
        """Decide which versions of this type survive a merge or a write.

        Args:
            kept: The versions that causality and timestamps would keep. This method adds or removes
                versions in place.
            merged: The stored versions that went into the merge or the write.
        """

    @abstractmethod
    def visible(self, versions: tuple[Version, ...], now_ms: int) -> tuple[Version, ...]:
        """Return the siblings that a read shows for a key's stored versions at cluster time
        `now_ms`.
        """


class Crdt(ValueType, Generic[State]):
    """A state-based CRDT. The value of each version is a whole encoded state.

    A version is superseded only by a version whose state includes (dominates) its own, so no update
    can be lost. A read merges the states of all versions, and returns one value. A state that has
    nothing left to protect is stored as a tombstone, and is purged like any other.
    """

    is_convergent = True
    empty: State
    """The state of a key that was never written."""

    @abstractmethod
    def merge(self, left: State, right: State) -> State:
        """Return the join of two states. It must be commutative, associative and idempotent."""

    @abstractmethod
    def value(self, state: State, now_ms: int) -> tuple[bytes | None, int]:
        """Return the value that a read sees (None if absent), and its expiry in ms (0 for none)."""

    @abstractmethod
    def encode(self, state: State) -> bytes:
        """Return the canonical encoding of a state."""

    @abstractmethod
    def decode(self, data: bytes) -> State:
        """Decode a state. The caller has verified the record's checksums."""

    @abstractmethod
    def from_put(self, version: Version) -> State:
        """Return the state that represents an ordinary put or delete of the same key."""

    def is_tombstone(self, state: State) -> bool:
        """Return whether a state is absent, and would change no state that starts afresh. By
        default none is, and the type's records are never purged.
        """
        return False

    def encoded(self, state: State) -> EncodedState:
        """Return a state as a version stores it."""
        return EncodedState(self.encode(state), self.is_tombstone(state))

    def dominates(self, state: State, other: State) -> bool:
        """Return whether `state` includes all the information in `other`."""
        return self.merge(other, state) == state

    def state_of(self, versions: Sequence[Version]) -> State:
        """Merge a key's versions, including ordinary puts and deletes, into one state."""
        states = [
            self.decode(version.value) if version.type_tag == self.tag else self.from_put(version)
            for version in versions
        ]
        return reduce(self.merge, states) if states else self.empty

    def supersede(self, kept: dict[Dot, Version], merged: Sequence[Version]) -> None:
        """Keep each version of this type unless another version's state includes its state.

        Of versions with equal states, the one with the greatest id (dot) is kept. If all versions
        of this type are tombstones, an ordinary write supersedes them as it does any tombstone.
        """
        own = {one.dot: one for one in (*merged, *kept.values()) if one.type_tag == self.tag}
        if kept.keys().isdisjoint(own) and all(one.is_tombstone for one in own.values()):
            return
        kept.update(own)
        if len(own) < 2:
            return
        states = [(dot, self.decode(version.value)) for dot, version in own.items()]
        for dot, state in states:
            for rival, other in states:
                if (dot < rival or state != other) and self.dominates(other, state):
                    del kept[dot]
                    break

    def visible(self, versions: tuple[Version, ...], now_ms: int) -> tuple[Version, ...]:
        """Return one synthetic version: the newest one, with the merged value and expiry."""
        value, expires_ms = self.value(self.state_of(versions), now_ms)
        newest = max(versions, key=lambda version: (version.timestamp, version.dot))
        return (
            newest._replace(value=value or b"", is_tombstone=value is None, expires_ms=expires_ms),
        )
