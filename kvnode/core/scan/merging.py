"""What several owners' slices of one part come to.

    all tell the same state          -> that is what a get would find
    all tell of nothing but absence  -> no key
    they differ, or there is         -> to be read, as any get is: with votes and mending
    something to weigh

One owner tells a part; of the others a digest of the same part will do, unless it differs.

Laws: what r owners tell is told up to the first of their places; a key that any of them holds
alive is among what is agreed or to be read; the order of owners changes nothing.
Tests: tests/unit/core/scan/test_merging.py. Left out: who is asked (kvnode.core.scan.page).
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

import mmh3

from kvnode.core.keys import StorageKey
from kvnode.core.scan_messages import SliceResponse
from kvnode.core.versions.duplicates import drop_duplicates
from kvnode.core.versions.dvvset import sync
from kvnode.core.versions.payloads import prevailing, with_payloads
from kvnode.core.versions.record import DELETED, UNDECIDED, DamagedRecord, decode, encode, verify

V = TypeVar("V")
_SEED = 0x736C6963  # "slic"


class MergedSlice(NamedTuple):
    """One part, as r owners tell it."""

    keys: dict[StorageKey, bool]
    """In the order asked for: whether all agree that there is a value; else it is to be read."""
    place: bytes
    """Up to which that is all; empty: to its end."""


def digest_of(states: Sequence[int]) -> int:
    """Return what equal columns of states have in common, and others have not; never 0."""
    low: int = mmh3.hash64(struct.pack(f"<{len(states)}Q", *states), _SEED, signed=False)[0]
    return low or 1


def merge(tells: Sequence[SliceResponse], *, now_ms: int, is_reverse: bool = False) -> MergedSlice:
    """Return what slices of the same part say together, as of cluster time `now_ms`."""
    first = tells[0]
    place = first_place(tells, is_reverse=is_reverse)
    if all(_columns(tell) == _columns(first) for tell in tells[1:]):
        pairs = zip(first.keys, first.lasts, strict=True)
        found = {key: lasts != UNDECIDED for key, lasts in pairs if _may_be_there(lasts, now_ms)}
        return MergedSlice(_up_to(place, found, is_reverse=is_reverse), place)
    known: dict[StorageKey, list[tuple[int, int]]] = {}
    for tell in tells:
        for key, state, lasts in zip(tell.keys, tell.states, tell.lasts, strict=True):
            known.setdefault(key, []).append((state, lasts))
    found = {
        key: _are_agreed(known[key], len(tells))
        for key in sorted(known, reverse=is_reverse)
        if any(_may_be_there(lasts, now_ms) for _, lasts in known[key])
    }
    return MergedSlice(_up_to(place, found, is_reverse=is_reverse), place)


class MergedRecords(NamedTuple):
    """One part, all that is stored of it included."""

    records: dict[StorageKey, bytes]
    place: bytes


def merge_records(tells: Sequence[SliceResponse], *, is_reverse: bool = False) -> MergedRecords:
    """Return all records that slices of the same part tell: as one owner holds them, where all tell
    the same state, votes aside; else the join of what they hold.

    Raises:
        DamagedRecord: one of them is, and no other owner tells the same state.
    """
    place = first_place(tells, is_reverse=is_reverse)
    if all(tell is tells[0] for tell in tells):  # nearly always
        return MergedRecords(_sound(tells[0]), place)
    held: dict[StorageKey, list[tuple[int, bytes]]] = {}
    for tell in tells:
        for key, state, data in zip(tell.keys, tell.states, tell.records, strict=True):
            held.setdefault(key, []).append((state, data))
    every = {key: held[key] for key in sorted(held, reverse=is_reverse)}
    chosen = _up_to(place, every, is_reverse=is_reverse)
    return MergedRecords({key: _record_of(key, told) for key, told in chosen.items()}, place)


def first_place(tells: Sequence[SliceResponse], *, is_reverse: bool) -> bytes:
    """Return up to where all slices tell everything; empty: to the end of the part."""
    places = [tell.place for tell in tells if tell.place]
    if not places:
        return b""
    return max(places) if is_reverse else min(places)


def _columns(tell: SliceResponse) -> tuple[object, ...]:
    return tell.keys, tell.states, tell.lasts


def _sound(tell: SliceResponse) -> dict[StorageKey, bytes]:
    """Return the records of a slice. Raises: DamagedRecord."""
    records = dict(zip(tell.keys, tell.records, strict=True))
    for key, data in records.items():
        verify(key, data)
    return records


def _record_of(key: StorageKey, told: Sequence[tuple[int, bytes]]) -> bytes:
    """Return what owners hold of a key, each by its state and its record."""
    records = [data for _, data in told]
    if any(state != told[0][0] for state, _ in told):
        return _joined(key, records)
    for data in records[:-1]:
        with suppress(DamagedRecord):
            verify(key, data)
            return data  # nearly always the first
    verify(key, records[-1])
    return records[-1]


def _joined(key: StorageKey, records: Sequence[bytes]) -> bytes:
    merged, *others = every = [decode(key, data) for data in dict.fromkeys(records)]
    for held in others:
        merged = drop_duplicates(sync(merged, held), merged, held)
    return encode(key, with_payloads(merged, prevailing(every)) if others else merged)


def _may_be_there(lasts: int, now_ms: int) -> bool:
    return lasts == UNDECIDED or (lasts != DELETED and lasts > now_ms)


def _are_agreed(told: Sequence[tuple[int, int]], owners: int) -> bool:
    return len(told) == owners and len({*told}) == 1 and told[0][1] != UNDECIDED


def _up_to(place: bytes, found: Mapping[StorageKey, V], *, is_reverse: bool) -> dict[StorageKey, V]:
    if not place:
        return dict(found)
    return {key: one for key, one in found.items() if (key >= place if is_reverse else key < place)}
