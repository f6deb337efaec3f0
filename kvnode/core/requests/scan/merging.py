"""Merges several replicas' scan responses (slices) for the same key range.

- If all replicas report the same record hash for a key, a get would return that record.
- If all replicas report a key as deleted or expired, the key is left out.
- If the replicas differ on a key, or the key has siblings, the key needs a quorum read with voting
  and read repair.

The result extends only as far as the shortest response, and does not depend on the replicas' order.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

import mmh3

from kvnode.core.keys import StorageKey
from kvnode.core.messages.scans import ListedKey, SliceResponse
from kvnode.core.ring.topology import Keyspace, Resolve
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.merge import sync
from kvnode.core.versions.payloads import majority_payloads, with_payloads
from kvnode.core.versions.record import (
    UNDECIDED,
    DamagedRecord,
    decode,
    encode,
    has_siblings,
    verify,
)
from kvnode.core.versions.resolve import decide, is_conflict, rule_for

V = TypeVar("V")
_SEED = 0x736C6963  # The hash seed: "slic" in ASCII.


class MergedSlice(NamedTuple):
    """The result of merging r owners' responses (slices) for one key range of a scan."""

    keys: dict[StorageKey, bool]
    """Maps each key, in scan order, to True if all replicas agree on its value, or to False if the
    key needs a quorum read.
    """
    place: bytes
    """The storage key position up to which the merged result is complete. It is empty if the result
    covers the whole requested range.
    """


def digest_of(states: Sequence[int]) -> int:
    """Return one non-zero hash over the record hashes in a scan response."""
    low: int = mmh3.hash64(struct.pack(f"<{len(states)}Q", *states), _SEED, signed=False)[0]
    return low or 1


def merge(
    responses: Sequence[SliceResponse], *, now_ms: int, is_reverse: bool = False
) -> MergedSlice:
    """Merge several owners' scan responses for the same range, judging expiry at time `now_ms`."""
    first = responses[0]
    place = first_place(responses, is_reverse=is_reverse)
    columns = [(response.keys, response.states, response.expiries) for response in responses]
    if columns.count(columns[0]) == len(columns):
        found = {
            key: expiry != UNDECIDED
            for key, expiry in zip(first.keys, first.expiries, strict=True)
            if expiry > now_ms or expiry == UNDECIDED
        }
        return MergedSlice(_up_to(place, found, is_reverse=is_reverse), place)
    known: dict[StorageKey, list[tuple[int, int]]] = {}
    for keys, states, expiries in columns:
        for key, state, expiry in zip(keys, states, expiries, strict=True):
            known.setdefault(key, []).append((state, expiry))
    found = {
        key: _are_agreed(known[key], len(responses))
        for key in sorted(known, reverse=is_reverse)
        if any(expiry > now_ms or expiry == UNDECIDED for _, expiry in known[key])
    }
    return MergedSlice(_up_to(place, found, is_reverse=is_reverse), place)


def count_agreed(responses: Sequence[SliceResponse], *, now_ms: int) -> int | None:
    """Return the number of keys that `merge` would find, without building a row for each.

    The result is None unless all owners confirmed one response, and no key needs a quorum read.
    """
    first = responses[0]
    if any(response is not first for response in responses):
        return None
    expiries = sorted(first.expiries)
    if bisect_left(expiries, UNDECIDED) < bisect_right(expiries, UNDECIDED):
        return None
    return len(expiries) - bisect_right(expiries, now_ms)


class MergedRecords(NamedTuple):
    """The result of merging r owners' scan responses that contain whole records."""

    records: dict[StorageKey, bytes]
    place: bytes


def merge_records(responses: Sequence[SliceResponse], *, is_reverse: bool = False) -> MergedRecords:
    """Merge the whole records in several owners' scan responses for the same key range.

    A record on which all owners agree, apart from votes, is taken unchanged from one of them.

    Raises:
        DamagedRecord: A record is damaged, and no other owner has an equal one.
    """
    place = first_place(responses, is_reverse=is_reverse)
    # The usual case: the other owners confirmed the first owner's response by its digest.
    if all(response is responses[0] for response in responses):
        return MergedRecords(_verified_records(responses[0]), place)
    held: dict[StorageKey, list[tuple[int, bytes]]] = {}
    for response in responses:
        for key, state, data in zip(response.keys, response.states, response.records, strict=True):
            held.setdefault(key, []).append((state, data))
    every = {key: held[key] for key in sorted(held, reverse=is_reverse)}
    chosen = _up_to(place, every, is_reverse=is_reverse)
    return MergedRecords({key: _record_of(key, copies) for key, copies in chosen.items()}, place)


def needs_votes(keyspace: Keyspace, key: StorageKey, data: bytes, now_ms: int) -> bool:
    """Return whether votes decide a verified record's conflict. Only a get collects them."""
    if not has_siblings(data) or rule_for(keyspace, key) is not Resolve.MAJORITY:
        return False
    return is_conflict(decode(key, data, is_verified=True), now_ms)


def record_row(key: StorageKey, data: bytes, winner: int, now_ms: int) -> ListedKey:
    """Return the row of a record, given the timestamp of the sibling that a get has returned."""
    record = decode(key, data, is_verified=True)
    by_age = decide(record, owners=(), unanswered=0, now_ms=now_ms, resolve=Resolve.NEWEST).winner
    assert by_age is not None
    return ListedKey(key, data, timestamp=0 if by_age.timestamp == winner else winner)


def first_place(responses: Sequence[SliceResponse], *, is_reverse: bool) -> bytes:
    """Return the key position up to which all these scan responses are complete.

    The result is empty if all of them cover the whole requested range.
    """
    places = [response.place for response in responses if response.place]
    if not places:
        return b""
    return max(places) if is_reverse else min(places)


def _verified_records(response: SliceResponse) -> dict[StorageKey, bytes]:
    """Return the records in a scan response by key, after verifying their checksums.

    Raises:
        DamagedRecord: A checksum is wrong.
    """
    records = dict(zip(response.keys, response.records, strict=True))
    for key, data in records.items():
        verify(key, data)
    return records


def _record_of(key: StorageKey, copies: Sequence[tuple[int, bytes]]) -> bytes:
    """Return the record of a key, given each owner's (hash, record). Differing records are
    merged.
    """
    records = [data for _, data in copies]
    if any(state != copies[0][0] for state, _ in copies):
        return _joined(key, records)
    for data in records[:-1]:
        with suppress(DamagedRecord):
            verify(key, data)
            return data  # Usually the first replica's record is valid.
    verify(key, records[-1])
    return records[-1]


def _joined(key: StorageKey, records: Sequence[bytes]) -> bytes:
    merged, *others = every = [decode(key, data) for data in dict.fromkeys(records)]
    for held in others:
        merged = drop_duplicates(sync(merged, held), merged, held)
    return encode(key, with_payloads(merged, majority_payloads(every)) if others else merged)


def _are_agreed(copies: Sequence[tuple[int, int]], owners: int) -> bool:
    return len(copies) == owners and len({*copies}) == 1 and copies[0][1] != UNDECIDED


def _up_to(place: bytes, found: Mapping[StorageKey, V], *, is_reverse: bool) -> dict[StorageKey, V]:
    if not place:
        return dict(found)
    return {key: one for key, one in found.items() if (key >= place if is_reverse else key < place)}
