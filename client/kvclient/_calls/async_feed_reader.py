"""Reads a page of the change feed, and assembles the large values in it.

Invariants:
- The large values of a page have at most `Bounds.large_bytes` together, apart from one key's
  siblings.
- A value that can never be assembled fails only its own change, so that the consumer can go on.
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from functools import partial
from itertools import accumulate

from kvclient._calls import responses, validation
from kvclient._calls.async_connection_base import AsyncConnectionBase
from kvclient._calls.feed_pages import cursor_text, fetch_changes
from kvclient._calls.feed_results import ChangePage, change_of
from kvclient.errors import CorruptData, InvalidRequest, KVError
from kvproto import kv_pb2 as pb
from kvproto.formats.parts import MARK, BadManifest, Manifest, split


async def read_page(
    connection: AsyncConnectionBase, request: pb.ChangesRequest, timeout: float | None
) -> ChangePage[bytes, bytes]:
    """Return the page for a request, or raise KVError. `timeout` does not include its wait."""
    total_s = validation.timeout_seconds(timeout, connection.timeout_s) + request.wait_ms / 1_000
    while True:
        fetch = partial(fetch_changes, request)
        page = await connection.call(fetch, total_s, name="changes", may_block=request.wait_ms > 0)
        sizes = accumulate(map(_large_bytes, page.changes))
        fitting = max(1, sum(size <= connection.bounds.large_bytes for size in sizes))
        if fitting >= min(len(page.changes), request.limit):
            break
        request.limit = fitting
    changes = []
    for wire in page.changes:
        is_whole = not wire.value.startswith(MARK) and not wire.siblings
        error = None if is_whole else await _assemble(connection, request.keyspace, wire)
        changes.append(change_of(wire, error))
    return ChangePage(changes, cursor_text(page.cursor), page.caught_up, page.in_snapshot)


async def _assemble(
    connection: AsyncConnectionBase, keyspace: str, wire: pb.KeyChange
) -> KVError | None:
    """Replace the stored values in a change by the real ones, or return a permanent error."""
    gets = []
    for stored in wire.siblings or [wire.value]:
        gets.append(get := validation.get(keyspace, wire.key, None, collection=wire.collection))
        get.value = stored
    await connection.fill(gets, None)
    try:
        values = [value for value in map(responses.value_of, gets) if value is not None]
    except (InvalidRequest, CorruptData) as error:
        return error
    wire.siblings[:] = values if len(values) > 1 else []
    if values:
        wire.value = values[0]
    else:  # The key was deleted while its parts were read.
        wire.kind, wire.expires_ms = pb.KEY_DELETED, 0
    return None


def _large_bytes(wire: pb.KeyChange) -> int:
    """Return the size of a change's value if that is stored in parts, and otherwise 0."""
    try:
        meaning = split(wire.value)
    except BadManifest:
        return 0
    return meaning.size if isinstance(meaning, Manifest) else 0
