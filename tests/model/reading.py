"""Turns the results of the client's reads into observations for the model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import kvclient
from tests.model.reference.copies import Contents
from tests.model.reference.versions import PRESENT, Observation, expiry_at


def of_siblings(error: kvclient.MultipleValues) -> Observation:
    return Observation(True, error.values[0], siblings=error.values[1:])


def observe(read: Callable[[], bytes | None]) -> Observation:
    """Return the observation of a read that returns one value."""
    try:
        return Observation.of(read())
    except kvclient.MultipleValues as error:
        return of_siblings(error)


def rows_of(listing: Iterator[Any], most: int | None = None) -> list[tuple[Any, Observation]]:
    """Return the rows of a listing of keys, items or rows; no more than `most`, if that is set.

    The key of a row from `collection_rows` is the pair of its collection and its key.
    """
    rows: list[tuple[Any, Observation]] = []
    while len(rows) != most:
        try:
            row = next(listing)
        except StopIteration:
            break
        except kvclient.WrongType:
            continue  # `compare_typed_keys` checks the typed keys.
        except kvclient.MultipleValues as error:
            rows.append((error.key, of_siblings(error)))
            continue
        if isinstance(row, bytes):
            rows.append((row, PRESENT))
        elif isinstance(row, kvclient.Row):
            rows.append((row.key, Observation.of(row.value, expiry_at(row.expires_ms))))
        elif isinstance(row[1], kvclient.Row):
            collection, (key, value, expires_ms) = row
            rows.append(((collection, key), Observation.of(value, expiry_at(expires_ms))))
        else:
            rows.append((row[0], Observation.of(row[1])))
    return rows


def contents_of(space: Any, **options: Any) -> Contents:
    """Return the rows of a keyspace and of each of its collections."""
    contents = {b"": rows_of(space.rows(**options))}
    for name in space.collections(**options):
        contents[name] = rows_of(space.collection(name).rows(**options))
    return contents
