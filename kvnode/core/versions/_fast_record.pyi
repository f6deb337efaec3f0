"""_fast_record.c, where there was a compiler."""

from collections.abc import Mapping, Sequence

from kvnode.core.keys import StorageKey

_Kept = tuple[bytes, int, int, int, int, int, int]
"""The fields of a Kept; the dot as two numbers."""

def is_sound(key: bytes, data: bytes, most: int, /) -> bool:
    """Whether this is a sound record of one version; False also for others."""

def told(key: bytes, data: bytes, most: int, /) -> tuple[bytes, int, int, bool, bytes, int] | None:
    """What readers are told of a record: the fields of a Told."""

def digest(key: bytes, data: bytes, most: int, /) -> int | None:
    """That of a Told alone."""

def sealed(cluster_key: bytes, key: bytes, vector: bytes, /) -> bytes | None:
    """A context without single dots, as clients hold it."""

def opened(cluster_key: bytes, key: bytes, data: bytes, most: int, /) -> dict[int, int] | None:
    """The vector of such a context; None also of one that is forged."""

def taken(key: bytes, held: bytes | None, sent: bytes, owner: int, most: int, /) -> _Kept | None:
    """What an owner stores of a write; `most`: entries of a context."""

def renewed(
    key: bytes,
    held: bytes | None,
    seen: Mapping[int, int],
    write_id: bytes,
    timestamp: int,
    expires_ms: int,
    is_delete: bool,
    value: bytes,
    actor: int,
    counter: int,
    owner: int,
    most: int,
    /,
) -> _Kept | None:
    """What a plain put leaves at its coordinator."""

def sliced(
    pairs: Sequence[tuple[bytes, bytes]], head: bytes, is_plain: bool, /
) -> tuple[list[tuple[StorageKey, bytes]], tuple[int, ...], tuple[int, ...]] | None:
    """What a listing is about of a slice of the store, with states and until when there are
    values; None also if any record is cut short."""
