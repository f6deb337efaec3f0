"""The messages with which the coordinator of a change feed call reads the members' journals.

No request waits for entries to appear. A request can also subscribe its sender to one
`JournalWake`, so that a waiting call need not poll. A member keeps one subscription for each sender
and filter, however many calls share it, so a call that ends has nothing to cancel.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.base.codes import Status
from kvnode.core.keys import StorageKey


class JournalFilter(NamedTuple):
    """Selects the journal entries that a consumer wants."""

    head: bytes
    """The stored keyspace name and the key prefix (kvnode.core.keys.head_of)."""
    shard: int = 0
    shards: int = 1
    """Only the partitions p with p % shards == shard are selected."""


class JournalEntry(NamedTuple):
    """A note that a key has changed on one replica."""

    position: int
    """The entry's number. All keyspaces of a node share one counter, which starts at 1."""
    time: int
    """The hybrid time at which the replica wrote the entry."""
    fingerprint: int
    """Identifies the key's new state (kvnode.core.replica.journal.state_fingerprint). It is 0 if
    the record was removed or has a conflict. Such an entry must never be skipped as a repeat.
    """
    key: StorageKey
    expired_ms: int = 0
    """When the key expired, if the entry reports that. The entry can outlive the key's record."""


class JournalRequest(NamedTuple):
    """Requests a member's synced journal entries after a position."""

    id: int
    filter: JournalFilter
    journal_id: int
    after: int
    """The last position that the consumer has read. If `journal_id` is not the journal's, or the
    position is trimmed or beyond the end, the member reads from its oldest entry instead.
    """
    limit: int
    """The most entries to return. With 0, the response only describes the journal."""
    wake_ms: int = 0
    """For how long a matching entry beyond the response's `end` is to cause a `JournalWake`."""
    member: int = 0
    """The former member whose journal's copy to read, or 0 for the receiver's own journal. A
    receiver without that copy responds with REFUSED_INVALID.
    """
    keeps_expiries: bool = False
    """Whether to return an entry that reports an expiry even if a later entry supersedes it."""


class JournalResponse(NamedTuple):
    """The response to JournalRequest."""

    id: int
    status: Status
    """Unless this is DONE, the other fields are empty and the member counts as not responding."""
    journal_id: int = 0
    trimmed: int = 0
    """The position of the keyspace's last removed entry. A consumer below it has missed entries."""
    end: int = 0
    """The last position in any keyspace. The response is sent once that position is durable."""
    expired_until: int = 0
    """No entry treats a value as expired whose expiry is after this time, in ms since 1970."""
    entries: tuple[JournalEntry, ...] = ()
    reached: int = 0
    """The position up to which `entries` is complete, apart from those that later entries up to
    `end` supersede. It can be below `end` even if there are no entries, because a member examines a
    limited number for each request.
    """
    will_wake: bool = False
    """Whether the member has accepted the subscription. If not, a waiting call must poll."""
    member: int = 0
    """The request's `member`, whatever the status is."""
    reached_time: int = 0
    """The hybrid time of the entry at `reached`, if that is below `end`."""


class JournalSource(NamedTuple):
    """Identifies the entries that one member has journaled for one keyspace."""

    member: int
    journal_id: int
    keyspace: bytes
    """The stored keyspace name."""


class JournalCopy(NamedTuple):
    """Has a member store all entries in (after, reached] of a departing member's journal.

    The `end` of the JournalResponse is the position up to which the receiver now has the journal.
    REFUSED_INVALID means that the sender must begin again.
    """

    id: int
    source: JournalSource
    after: int
    reached: int
    blocks: tuple[tuple[int, bytes], ...]
    """The stored blocks in order, each with the position of its last entry."""


class JournalWake(NamedTuple):
    """Notifies a subscribed node that a journal is worth reading again, and ends the subscription.

    It concerns all of that node's calls with this filter. It can overtake the response to the
    request that subscribed, and it is lost if the link breaks.
    """

    filter: JournalFilter

    @property
    def id(self) -> int:
        """Return the request id 0, because this message belongs to no single request."""
        return 0
