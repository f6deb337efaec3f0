"""The functions of _fast_record.c. Each returns None for a case that Python must handle.

`limit` is always the maximum number of entries in a causal context, and `kept` is
`COUNTER_WRITERS_KEPT`.
"""

from collections.abc import Mapping, Sequence

from kvnode.core.keys import StorageKey

_Change = tuple[bytes, int, int, int, int, int, int]
"""See kvnode.core.versions.record.EncodedChange."""

def is_valid(key: bytes, data: bytes, limit: int, /) -> bool:
    """Return whether this is a record with one version and correct checksums."""

def visible_value(
    key: bytes, data: bytes, limit: int, /
) -> tuple[bytes, int, int, bool, bytes, int] | None:
    """Verify a record, and return the fields of its VisibleValue."""

def digest(key: bytes, data: bytes, limit: int, /) -> int | None:
    """Verify a record's checksums, and return the hash with which a read compares replicas."""

def sign_context(cluster_key: bytes, key: bytes, vector: bytes, /) -> bytes | None:
    """Return the signed context for an encoded version vector."""

def open_context(
    cluster_key: bytes, key: bytes, data: bytes, limit: int, /
) -> dict[int, int] | None:
    """Return the version vector of a signed context, or None if its signature is wrong."""

def accept_write(
    key: bytes, stored: bytes | None, sent: bytes, voter: int | None, limit: int, /
) -> _Change | None:
    """Return a replica's new record, if the record `sent` supersedes the whole stored record.

    Without a `voter`, `sent` is a repair. Its version must then be a touched copy of the stored
    one, whose votes it inherits.
    """

def apply_put(
    key: bytes,
    stored: bytes | None,
    seen: Mapping[int, int],
    write_id: bytes,
    timestamp: int,
    expires_ms: int,
    flags: int,
    value: bytes,
    actor: int,
    counter: int,
    voter: int,
    limit: int,
    /,
) -> _Change | None:
    """Return the coordinator's new record, if a put or delete supersedes the whole stored record.

    `flags` are those of the new version (kvnode.core.versions.layout).
    """

def apply_touch(
    key: bytes,
    stored: bytes,
    read: bytes,
    timestamp: int,
    expires_ms: int,
    now_ms: int,
    actor: int,
    counter: int,
    limit: int,
    /,
) -> _Change | None:
    """Return the coordinator's new record, if a touch renews the only stored version.

    `read` is the result of the touch's read. It must have the stored version, or one that the
    stored version has renewed.
    """

def counter_state(key: bytes, data: bytes, limit: int, /) -> bytes | None:
    """Verify a record, and return its encoded state if it is a counter without a header."""

def accept_count(
    key: bytes, stored: bytes | None, sent: bytes, voter: int, limit: int, kept: int, /
) -> _Change | None:
    """Do as `accept_write`, for a counter whose state only adds increments to the stored one."""

def apply_count(
    key: bytes,
    stored: bytes | None,
    state: bytes,
    timestamp: int,
    actor: int,
    counter: int,
    voter: int,
    limit: int,
    kept: int,
    /,
) -> _Change | None:
    """Return the coordinator's new record, if `state` only adds increments to the stored one."""

def filter_slice(
    pairs: Sequence[tuple[bytes, bytes]], head: bytes, is_plain: bool, /
) -> tuple[list[tuple[StorageKey, bytes]], tuple[int, ...], tuple[int, ...]] | None:
    """Select the stored records that a scan includes, and return them with hashes and expiries."""
