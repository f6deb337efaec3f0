"""A client's call for one page of the change feed, and its result.

The cursors here are plain (kvnode.core.requests.feed.cursor). The runtime seals them for clients,
and binds them to the keyspace's name, the prefix and the shard.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from kvnode.core.keys import StorageKey
from kvnode.core.messages.results import GetResult
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import KeyType


class ChangesRequest(NamedTuple):
    """A request for the changes after a cursor, which has already been validated."""

    id: int
    keyspace: Keyspace
    cursor: bytes
    """The cursor of the previous page, or empty bytes to create one."""
    deadline_us: int
    """When the whole call, including its wait, must have been answered."""
    prefix: bytes = b""
    """The prefix of the keys. For the entries of a collection, it applies to the collection."""
    shard: tuple[int, int] = (0, 1)
    """The pair (i, m), which selects the partitions p with p % m == i."""
    snapshot: bool = False
    """Whether a new cursor starts with all existing keys. It has no effect on an existing one."""
    limit: int = 1_000
    """The most changes to return."""
    wait_us: int = 0
    """How long the call may wait for a change if there is none."""
    region: str = ""
    """The consumer's region, unless the cursor has one."""
    is_region_named: bool = False
    """Whether the consumer has named its region. A cursor of another region then counts as expired
    while that region is unreachable.
    """
    reports_expiries: bool = False
    """Whether the page is to have `expiries`. The call then skips no entry that reports one."""


class ChangeKind(IntEnum):
    """The state in which the feed has found a key."""

    PUT = 0
    DELETE = 1
    EXPIRED = 2
    """The key is absent because its TTL has passed."""
    CHANGED = 3
    """A typed key, or one of its members, has changed."""


class KeyChange(NamedTuple):
    """The latest state of one key."""

    key: StorageKey
    kind: ChangeKind
    state: GetResult
    """The result that a get would have. It has a value only for PUT, and its id means nothing."""
    key_type: KeyType | None = None
    """The type of a typed key. It is set only for CHANGED."""


class ExpiryReport(NamedTuple):
    """One replica's claim that a key has expired, which is wrong if the replica was stale."""

    key: StorageKey
    expired_ms: int
    member: int


class ChangesResult(NamedTuple):
    """One page of the change feed."""

    id: int
    changes: tuple[KeyChange, ...]
    cursor: bytes
    caught_up: bool
    """Whether every write that was acknowledged before the call has now been delivered."""
    in_snapshot: bool
    """Whether this page belongs to a snapshot, which includes the empty page that starts one."""
    expiries: tuple[ExpiryReport, ...] = ()
    """The reports in the entries that the cursor has passed (kvnode.core.requests.feed.expiries).
    """


@dataclass(slots=True)
class ClientChanges:
    """An event: a client requests a page. `Outbox.changes` gets exactly one response."""

    session: int
    request: ChangesRequest


@dataclass(slots=True)
class ChangesAbandoned:
    """An event: a client has gone, so its call stops waiting. The call is still answered."""

    session: int
    id: int
