"""Keeps what a pop of a hash, a set or a sorted set removes, until its client could have retried.

A removed member leaves only a tombstone, so a retry could not return it. An attempt therefore first
stores the value in a *note*, a hidden key that is named like a lease and expires by itself. A note
says only what the attempt was about to remove, and not that it did.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b

from kvnode.redis.procedures.steps import Steps, as_node, execute, write_all
from kvnode.redis.state.session import Session
from kvnode.redis.values.leases import MOMENT, hidden_key
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvproto.formats.conditional import Action, ConditionalRequest

_READ = ConditionalRequest(Action.READ, is_raw=True)


def note_of(call_id: bytes, number: int) -> bytes:
    """Return the name of the note of a call's attempt."""
    return call_id + number.to_bytes(2)


def write_notes(session: Session, key: bytes, notes: Mapping[bytes, bytes]) -> Steps[int]:
    """Store notes by name on a majority of a key's replicas, and return their latest version.

    Raises:
        CommandError: A note may be missing.
    """
    ttl_ms = session.host.limits.max_skew_ms  # A client resumes a call for half as long.
    put = ConditionalRequest(Action.PUT, ttl_ms=ttl_ms, is_raw=True)
    calls = [_call(session, key, name, put._replace(value=value)) for name, value in notes.items()]
    results: list[Decision] = yield from as_node(write_all(calls))
    return max(each.version for each in results)


def read_note(session: Session, key: bytes, name: bytes) -> Steps[Decision]:
    """Return a note, whose value is None if there is none.

    Raises:
        CommandError: The read failed.
    """
    return as_node(execute(_call(session, key, name, _READ)))


def _call(
    session: Session, key: bytes, name: bytes, request: ConditionalRequest
) -> ConditionalCall:
    purpose = blake2b(name, digest_size=blake2b.PERSON_SIZE).digest()
    hidden = hidden_key(session.keyspace, key, session.host.node.topology.partition_bits, purpose)
    return ConditionalCall(session.keyspace, hidden, request, moment=MOMENT)
