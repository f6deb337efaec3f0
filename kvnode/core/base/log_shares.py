"""Divides a node's store among the logs that grow with the writes rather than with the data.

The configured limits of the journal, the hints and the conflict log suit a large disk. In a small
store they would displace the data, so each log is also limited to a share of the store. The shares
equal the default limits when the store has 8 GiB.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.core.constants import MEMORY_ENTRY_BYTES
from kvnode.core.settings import Limits

JOURNAL_SLACK_BYTES = 32 << 10
"""A journal that is this far beyond its limit is trimmed at once, and not at the next check."""
_ENDLESS = 1 << 62
_JOURNAL_PARTS, _HINT_PARTS, _CONFLICT_LOG_PARTS = 8, 8, 32
"""Each log may fill one of this many equal parts of the store."""


class Share(NamedTuple):
    """The space that one log may occupy."""

    bytes_max: int = _ENDLESS
    entry_bytes: int = 0
    """What an entry occupies in addition to its key and value."""

    def cost(self, key: bytes, value_bytes: int) -> int:
        """Return how much of the share a stored entry occupies."""
        return len(key) + value_bytes + self.entry_bytes


UNLIMITED = Share()


class LogShares(NamedTuple):
    """The share of each log."""

    journal: Share
    """For the blocks of this node's journals, and of its copies of other members' journals."""
    hints: Share
    """It applies in addition to `hint_bytes`, which counts no keys."""
    conflict_log: Share


def log_shares(limits: Limits, disk_bytes: int = 0) -> LogShares:
    """Return the shares on a node whose disk has the size `disk_bytes`, or 0 if that is unknown."""
    store_bytes = limits.memory_store_bytes or disk_bytes or _ENDLESS
    # On a disk, the compression of keys with a common prefix makes up for an entry's framing.
    entry_bytes = MEMORY_ENTRY_BYTES if limits.memory_store_bytes else 0
    journal = max(0, store_bytes // _JOURNAL_PARTS - JOURNAL_SLACK_BYTES)
    conflict_log = store_bytes // _CONFLICT_LOG_PARTS
    return LogShares(
        Share(min(limits.feed_bytes, journal), entry_bytes),
        Share(store_bytes // _HINT_PARTS, entry_bytes),
        Share(min(limits.conflict_log_bytes, conflict_log), entry_bytes),
    )
