"""Decides whether a key of a backup is missing, and how it returns without displacing any write.

A restored value replaces only the absence that was read. It is written as a fill
(kvproto.formats.fills), so a replica drops it wherever it meets a concurrent write. Counters and
headers merge by timestamp instead, so the value is also *backdated*. It cannot keep its original
timestamp, because that is older than its delete, and replicas remember a delete for a while after
they have purged it.

A typed key is restored by many writes. Meanwhile its header is *open*: the logical counter of
`retired` has a reserved value. Only an open key accepts restored members. A later restore therefore
completes an interrupted key, but adds nothing to any other. A delete or put of the key raises the
watermark, which closes the header and hides the restored members.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.types.header import Header, cleared_by
from kvproto.formats.mergeable import MERGEABLE_MARK, is_mergeable
from kvproto.formats.timestamps import LOGICAL_BITS, ms_of_hlc

_OPEN = 0xA5A5
_SIBLING_MARK = b"\0rst"
_BACKUP_IN_ID, _SIBLING_IN_ID = slice(4, 8), slice(4, 12)
"""The parts of a `sibling_id` that are the same for one backup, and for one of its siblings."""


def backdated(above: int, now_ms: int, max_skew_ms: int) -> int:
    """Return the timestamp of a restored value, which lies in a later millisecond than `above`.

    It is older than any write in flight. It is newer than any purged tombstone, because those are
    at least `max_skew_ms` old.
    """
    return max(cleared_by(above) + 1, (now_ms - max_skew_ms // 2) << LOGICAL_BITS)


def is_written_since(header: Header, since_ms: int) -> bool:
    """Return whether a key was put, deleted or given a type after this time."""
    return ms_of_hlc(max(header.cleared, header.created)) > since_ms


def opened(header: Header, saved: Header, now_ms: int, max_skew_ms: int) -> Header:
    """Return the open header that gives an absent key the type and expiry of its backup."""
    above = max(header.least_stamp(now_ms), header.touched)
    mark = backdated(above, now_ms, max_skew_ms) | _OPEN
    created = header.create(KeyType(saved.key_type), mark + 1, now_ms, saved.expiry)
    return created._replace(retired=mark)


def is_open(header: Header, now_ms: int) -> bool:
    """Return whether a typed key is being restored."""
    has_mark = header.retired % (1 << LOGICAL_BITS) == _OPEN
    return has_mark and header.created > header.retired > header.watermark(now_ms)


def completed(header: Header) -> Header:
    """Close an open header. The higher `created` makes the home of a list read the list again."""
    return header._replace(retired=header.retired + 1, created=header.created + 1)


def sibling_id(backup: str, write_id: bytes, since_ms: int) -> bytes:
    """Return the write id of a restored sibling. It is no fill, because fills drop each other.

    The id shows which siblings an interrupted restore has written. It differs in each restore,
    because a tombstone rejects the ids of the writes that it has replaced.
    """
    mark = MERGEABLE_MARK if is_mergeable(write_id) else _SIBLING_MARK
    parts = backup.encode(), write_id, b"%d" % since_ms
    return mark + b"".join(blake2b(part, digest_size=4).digest() for part in parts)


def lacks_sibling(present: Sequence[bytes], wanted: bytes) -> bool:
    """Return whether a key has only other siblings from the same backup, given the write ids."""
    return bool(present) and all(
        each[_BACKUP_IN_ID] == wanted[_BACKUP_IN_ID]
        and each[_SIBLING_IN_ID] != wanted[_SIBLING_IN_ID]
        for each in present
    )
