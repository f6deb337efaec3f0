"""Reads the size, the TTL and the start of the value for the keys in a list.

Invariants:
- A key that cannot be read gets an error in its own row, and the list is still shown.
- A summary is small whatever the key holds, and the parts of a large value are not read for it.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.browser.documents import Json, Query, message_of, type_name
from kvnode.browser.members import first_members
from kvnode.core.messages.events import Failure, GetResult
from kvnode.core.typed_keys import KeyType, type_in
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.values.stored import decode
from kvnode.runtime.clients.requests import Read
from kvproto.formats.expiry import stored_expiry
from kvproto.text.formatting import printable

PAGE_COST = 4 << 20
"""A page of a list ends early once this many bytes have been read for its summaries."""
_MEMBER_COST = 16
"""Counting one member of a typed key is charged as this many bytes."""
_START_BYTES = 100


def summaries(
    session: Session, query: Query, keys: Sequence[bytes]
) -> Steps[tuple[dict[bytes, Json], int]]:
    """Return the summary of each key that still exists, and the cost of reading them in bytes."""
    reads = [
        Read(
            query.keyspace,
            key,
            query.collection,
            with_header=not query.collection,
            with_versions=True,
        )
        for key in keys
    ]
    results: list[GetResult | Failure] = yield [*reads]
    found: dict[bytes, Json] = {}
    typed: dict[bytes, KeyType] = {}
    cost = 0
    for key, result in zip(keys, results, strict=True):
        if isinstance(result, Failure):
            found[key] = {"error": result.message}
            continue
        siblings = result.detail.siblings if result.detail else ()
        stored, expires_ms = result.value, result.expires_ms
        if stored is None:
            continue
        cost += sum(len(each.value) for each in siblings) or len(stored)
        expires_ms = stored_expiry(expires_ms)
        found[key] = {
            "type": type_name(result),
            "expires_ms": expires_ms,
            "ttl_ms": max(0, expires_ms - session.host.wall_ms()),
            "siblings": max(1, len({(each.is_tombstone, each.value) for each in siblings})),
        }
        if key_type := type_in(stored):
            typed[key] = key_type
        else:
            found[key] |= yield from _value(session, query, key, stored)
    for key, members in (yield from first_members(session, typed)).items():
        if isinstance(members, CommandError):
            found[key]["error"] = message_of(members)
            cost += PAGE_COST
        else:
            found[key] |= {"members": members.total} | _start(members.text, members.has_more)
            cost += members.bytes_read + _MEMBER_COST * members.total
    return found, cost


def _value(session: Session, query: Query, key: bytes, stored: bytes) -> Steps[Json]:
    try:
        value = stored if query.collection else (yield from decode(session, key, stored))
    except CommandError as error:
        return {"error": message_of(error)}
    if isinstance(value, bytes):
        return {"size": len(value)} | _start(value)
    return {"size": value.size, "parts": value.count}


def _start(data: bytes, has_more: bool = False) -> Json:
    is_cut = has_more or len(data) > _START_BYTES
    return {"start": printable(data, _START_BYTES), "is_cut": is_cut}
