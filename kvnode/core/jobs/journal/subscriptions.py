"""Remembers which nodes wait for which journal entries, so that waiting consumers need not poll.

The cost of matching a key depends on the number of different prefix lengths, and not on the number
of subscriptions.
"""

from __future__ import annotations

from collections.abc import Collection

from kvnode.core.keys import StorageKey, partition_of_key
from kvnode.core.messages.events import Instant, NodeNumber, Outbox
from kvnode.core.messages.journal import JournalFilter, JournalWake

SUBSCRIPTIONS_MAX = 8_192
"""The most subscriptions that a node keeps. Further consumers must poll."""
_SWEEP_US = 1_000_000

_Subscribers = dict[tuple[NodeNumber, JournalFilter], int]
"""The instant at which each subscription lapses."""


def is_in_shard(key: StorageKey, wanted: JournalFilter, bits: int) -> bool:
    """Return whether a key's partition belongs to a filter's shard."""
    return wanted.shards == 1 or partition_of_key(key, bits) % wanted.shards == wanted.shard


class Subscriptions:
    """The subscriptions at one node. Each ends with its first wake, or lapses without a message."""

    __slots__ = ("_by_head", "_lengths", "_sweep_at", "count")

    def __init__(self) -> None:
        self.count = 0
        self._by_head: dict[bytes, _Subscribers] = {}
        self._lengths: dict[int, None] = {}
        """The lengths of the keys of `_by_head`, and of those removed since the last sweep."""
        self._sweep_at = 0

    def add(self, node: NodeNumber, wanted: JournalFilter, now: Instant, for_ms: int) -> bool:
        """Start or extend a subscription. Return False if there are too many."""
        self._sweep(now)
        until = self._by_head.get(wanted.head, {}).get((node, wanted))
        if until is None:
            if self.count >= SUBSCRIPTIONS_MAX:
                return False
            self.count += 1
        subscribers = self._by_head.setdefault(wanted.head, {})
        subscribers[node, wanted] = max(until or now, now + 1_000 * for_ms)
        self._lengths[len(wanted.head)] = None
        return True

    def wake(self, keys: Collection[StorageKey], bits: int, now: Instant, out: Outbox) -> None:
        """Wake the subscribers to any of these keys, once the turn's batch is durable."""
        self._sweep(now)
        for length in self._lengths:
            for key in keys:
                if subscribers := self._by_head.get(head := key[8 : 8 + length]):
                    for node, wanted in [*subscribers]:
                        if is_in_shard(key, wanted, bits):
                            out.send(node, JournalWake(wanted), durable=True)
                            del subscribers[node, wanted]
                            self.count -= 1
                    if not subscribers:
                        del self._by_head[head]

    def _sweep(self, now: Instant) -> None:
        if now < self._sweep_at:
            return
        self._sweep_at = now + _SWEEP_US
        self._by_head = {
            head: current
            for head, subscribers in self._by_head.items()
            if (current := {each: until for each, until in subscribers.items() if until >= now})
        }
        self._lengths = dict.fromkeys(map(len, self._by_head))
        self.count = sum(map(len, self._by_head.values()))
