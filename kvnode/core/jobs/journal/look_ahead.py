"""Finds the journal entries that a later entry of the same key supersedes.

The feed delivers a key's latest state, so a consumer that is behind needs only the key's last
entry. A *look-ahead* indexes the journal beyond a consumer's position, and lasts from one request
to the next. It is only a cache: without it, a consumer gets more entries.

Invariant: an entry counts as superseded only if the same journal has a later entry of its key, no
later than the `end` that the consumer is given. Skipping it therefore only defers the key's read to
an entry that the consumer must pass before it has caught up, or before it clears a gap.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import mmh3

from kvnode.core.jobs.journal.subscriptions import is_in_shard
from kvnode.core.messages.journal import JournalEntry, JournalFilter
from kvnode.core.replica.journal import KeyspaceJournal
from kvnode.core.replica.journal_format import block_keys, last_position

INDEXED_KEYS = 1 << 17
"""The most keys in a look-ahead. A full one follows only these, and ends once they were read."""
_LOOK_AHEADS_MAX = 64


@dataclass(slots=True, eq=False)
class LookAhead:
    """The last known position of each key that matches a filter in (start, reached]."""

    journal: KeyspaceJournal
    wanted: JournalFilter
    start: int
    reached: int
    complete_until: int
    """The position up to which every matching key is in `latest`."""
    latest: dict[int, int] = field(default_factory=dict)
    """The positions by the hashes of the keys, which can be long."""

    def add(self, blocks: Iterable[tuple[bytes, bytes]], bits: int, bytes_max: int) -> None:
        """Index consecutive blocks, up to a total size. They must leave no gap after `reached`."""
        wanted, latest = self.wanted, self.latest
        for name, block in blocks:
            if (last := last_position(name)) <= self.reached:
                continue
            has_space = len(latest) < INDEXED_KEYS
            if block.find(wanted.head) >= 0:
                keys = block_keys(block)
                for position, key in enumerate(keys, last - len(keys) + 1):
                    if (identity := mmh3.hash128(key)) in latest or (
                        has_space
                        and key.startswith(wanted.head, 8)
                        and is_in_shard(key, wanted, bits)
                    ):
                        latest[identity] = position
                bytes_max -= len(block)
            self.reached = last
            if has_space:
                self.complete_until = last
            if bytes_max <= 0:
                return

    def is_superseded(self, entry: JournalEntry, end: int) -> bool:
        """Return whether an entry's key is known to have a later entry up to the position `end`."""
        return entry.position < self.latest.get(mmh3.hash128(entry.key), 0) <= end


class LookAheads:
    """The look-aheads of the consumers that are behind, with the least recently used first."""

    __slots__ = ("_kept",)

    def __init__(self) -> None:
        self._kept: list[LookAhead] = []

    def take(self, journal: KeyspaceJournal, wanted: JournalFilter, after: int) -> LookAhead:
        """Remove and return the look-ahead for a consumer's position, or return a new one."""
        for each in self._kept:
            is_same = each.journal is journal and each.wanted == wanted
            if is_same and each.start <= after < each.complete_until:
                self._kept.remove(each)
                return each
        return LookAhead(journal, wanted, after, after, after)

    def keep(self, look_ahead: LookAhead, after: int) -> None:
        """Keep a look-ahead if it is of use to a consumer that continues after a position."""
        if look_ahead.latest and after < look_ahead.complete_until:
            kept = self._kept
            kept.append(look_ahead)
            while len(kept) > _LOOK_AHEADS_MAX or (
                sum(len(each.latest) for each in kept[:-1]) > INDEXED_KEYS
            ):
                del kept[0]
