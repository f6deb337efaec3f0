"""What becomes of a write at the node that coordinates it, before anybody else hears of it.

A touch is no write: it gives another expiry to what r owners hold together. Every owner merges that
as it does a repair, so it supersedes nothing, and nobody votes for it.
Tests: tests/unit/core/replica/test_replica.py, test_local_write.py; as whole clusters:
tests/sim/test_touches.py.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import (
    ClientPut,
    Instant,
    ReplicaWrite,
    ReplicaWriteReply,
    Status,
    WriteKind,
)
from kvnode.core.replica.changes import RecordLimitExceeded
from kvnode.core.replica.fetched import UnreadableRecord
from kvnode.core.replica.hash_trees import HashTrees
from kvnode.core.versions.counter_update import NeedsRemoteState
from kvnode.core.versions.duplicates import WriteIdentity
from kvnode.core.versions.dvvset import Dot, Record, Version
from kvnode.core.versions.record import Encoded, encode
from kvnode.core.versions.record_size import fits, measure
from kvnode.core.versions.touch import renew
from kvnode.core.versions.types.counter import COUNTER
from kvnode.core.versions.types.table import type_of


class LocalWrite(NamedTuple):
    """What a write at its coordinator came to."""

    version: Version
    record: Record
    encoded: Encoded
    at: int
    """The version's index in the record."""
    is_replaced: bool = False
    """The write was superseded before this attempt came: `version` is another one."""
    latest: int = 0
    """Then: the number of its client's last plain put, as `latest_of` has it."""


def named_by(request: ClientPut) -> WriteIdentity:
    """Return the write that a client's request is."""
    return WriteIdentity(request.write_id, request.is_explicit)


class Owner(Protocol):
    """Who holds the key."""

    trees: HashTrees

    @property
    def wall_ms(self) -> int:
        """Physical time."""

    def last_own(self, partition: Partition) -> Dot:
        """Return the last dot that it has spent."""

    def put_over(self, mine: Record, request: ClientPut) -> tuple[Record, Version]:
        """Return a counter after a write."""

    def on_write(self, request: ReplicaWrite, now: Instant) -> ReplicaWriteReply:
        """Merge a state."""

    def peek(self, key: StorageKey) -> Record:
        """Return what is held."""

    def held(self, key: StorageKey) -> bytes | None:
        """Return its bytes."""


def touch(owner: Owner, request: ClientPut, now: Instant) -> LocalWrite:
    """Touch a key. Raises: Unheard, if r owners are to tell (again) what they hold; Unreadable,
    RecordLimitExceeded: nothing was changed."""
    key, found = request.key, request.found
    if found is None:
        raise NeedsRemoteState
    if found != owner.peek(key):  # if only in votes: repairs bring them along, too
        _merge(owner, request, found, now)
    renewed, version = _renewed(owner, request, owner.peek(key))
    if version is None:
        raise NeedsRemoteState  # it is gone, as this owner knows
    _merge(owner, request, renewed, now)
    data = Encoded(owner.held(key) or b"")
    return LocalWrite(version, renewed, data, renewed.versions.index(version))


def _merge(owner: Owner, request: ClientPut, state: Record, now: Instant) -> None:
    if not fits(state):
        raise RecordLimitExceeded(measure(state))
    data = encode(request.key, state)
    message = ReplicaWrite(0, request.key, data, request.deadline_us, WriteKind.REPAIR, 0)
    if owner.on_write(message, now).status is not Status.DONE:
        raise UnreadableRecord


def _renewed(owner: Owner, request: ClientPut, held: Record) -> tuple[Record, Version | None]:
    if type_of(held) is COUNTER:
        return owner.put_over(held, request)
    last = owner.last_own(owner.trees.partition_of(request.key))
    return renew(held, request, Dot(last.actor, last.counter + 1), owner.wall_ms)
