"""Records that come whole from another owner, to one that has hardly any.

Nearly all are single versions of keys of which nothing is known here: they are stored as they came,
votes included, which takes a third of what merging does. All others are merged, as in a repair.

Laws: what is left is what merging would leave, but for floors, which a complete exchange raises; a
damaged record is not stored. Tests: tests/unit/core/replica/test_streamed_records.py.
"""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages import Instant, ReplicaWrite, Status, WriteKind
from kvnode.core.replica.fast_path.encoded import read
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.layout import TOMBSTONE
from kvnode.core.versions.record import Encoded


def take_copy(replica: Replica, key: StorageKey, record: Encoded) -> bool:
    """Store what another owner holds of a key. Returns whether there is room."""
    ahead = replica.ahead
    lone = ahead.call(read, key, record) if ahead.done else read(key, record)
    if lone is None or not replica.is_new(key, lone.dot):
        merge = ReplicaWrite(0, key, record, Instant(0), WriteKind.REPAIR, 0)
        return replica.on_write(merge, Instant(0)).status is not Status.REFUSED_FULL
    if replica.refusal(is_delete=lone.flags & TOMBSTONE != 0) is not None:
        return False
    replica.adopt(key, record)
    replica.clock.observe(lone.timestamp, replica.wall_ms)
    return True
