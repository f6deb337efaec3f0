"""Counts the hits and misses of keyspaces with a size limit, and collects the keys that were read.

The node that answers a read notes it here, whether or not it is a replica of the key. The evictor
reports the keys to their replicas (kvnode.core.jobs.eviction.recency).
"""

from __future__ import annotations

from collections import Counter

from kvnode.core.keys import StorageKey, is_entry, is_member, is_part
from kvnode.core.messages.events import ClientGet
from kvnode.core.messages.scans import ClientList, ListResult, ScanDetail
from kvnode.core.requests.quorum.internal_requests import INTERNAL
from kvnode.core.ring.topology import Evict, Keyspace

_ANY_CLIENT = 1
"""A session other than `INTERNAL`."""
_UNREPORTED_MAX = 16_384
"""The most keys that wait to be reported. Reads of further keys do not count as use."""


class Usage:
    """The reads that this node has answered."""

    __slots__ = ("hits", "misses", "unreported")

    def __init__(self) -> None:
        self.hits: Counter[str] = Counter()
        self.misses: Counter[str] = Counter()
        self.unreported: dict[StorageKey, int] = {}
        """The keys that were used since the last report, each with its replication factor."""

    def on_read(self, session: int, get: ClientGet, *, is_hit: bool) -> None:
        """Note a read's result. A typed key or a large value is one hit, whatever it holds."""
        if session == INTERNAL or is_member(get.key):
            return
        if not is_part(get.key):
            (self.hits if is_hit else self.misses)[get.keyspace.name] += 1
        if is_hit and get.is_use:
            self.on_use(session, get.key, get.keyspace)

    def on_page(self, session: int, request: ClientList, page: ListResult) -> None:
        """Note the entries that a range read of one collection returns. Other scans are no use."""
        has_one_token = request.span.start[:8] == request.span.end[:8]
        if request.is_use and has_one_token and request.what in (ScanDetail.KEYS, ScanDetail.ITEMS):
            for listed in page.listed:
                if is_entry(listed.key) and not is_member(listed.key):
                    self.on_use(session, listed.key, request.keyspace)

    def on_list_command(self, key: StorageKey, keyspace: Keyspace) -> None:
        """Note a client's use of a list, whose reads at its home do not count."""
        self.on_use(_ANY_CLIENT, key, keyspace)

    def on_use(self, session: int, key: StorageKey, keyspace: Keyspace) -> None:
        """Note a use of a key that may leave the timestamp of its value unchanged."""
        has_capacity = len(self.unreported) < _UNREPORTED_MAX
        if keyspace.evict is Evict.LRU and session != INTERNAL and has_capacity:
            self.unreported[key] = keyspace.copies
