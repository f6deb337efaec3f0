"""Keeps what a pop of a hash, a set or a sorted set removes, until its client could have retried.

A removed member leaves only a tombstone, so a retry could not return it. An attempt therefore first
stores the value in a *note*, a hidden key that is named like a lease and expires by itself. A note
says only what the attempt was about to remove. The member's record says whether it did.

Invariant: an attempt removes a value that its client does not know only after a majority of the
key's replicas have its note. A pop by name is the exception if no majority is within reach.
"""

from __future__ import annotations

from kvnode.redis.procedures.steps import Steps, as_node, execute
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.redis.state.terms import Attempt
from kvnode.redis.values.attempts import OwnWrite
from kvnode.redis.values.leases import MOMENT, hidden_key
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvproto.formats.conditional import Action, ConditionalRequest
from kvproto.policy.command_retries import digest_of

_PURPOSE = b"pop"


def write_note(
    session: Session, key: bytes, call_id: bytes, number: int, value: bytes
) -> Steps[int]:
    """Store the note of a call's attempt with this number, and return the note's version.

    Raises:
        CommandError: The note may be missing.
    """
    ttl_ms = session.host.limits.max_skew_ms  # A client resumes a call for half as long.
    request = ConditionalRequest(Action.PUT, value=value, ttl_ms=ttl_ms, is_raw=True)
    return (yield from _call(session, key, call_id, number, request)).version


def read_note(session: Session, key: bytes, call_id: bytes, number: int) -> Steps[Decision]:
    """Return the note of an attempt. Its value is None if the attempt has written none.

    Raises:
        CommandError: The read failed.
    """
    return _call(session, key, call_id, number, ConditionalRequest(Action.READ, is_raw=True))


def keep_removed_value(
    session: Session, key: bytes, attempt: Attempt, own: OwnWrite, found: bytes | None
) -> Steps[None]:
    """Prepare the response to a pop by name, whose member may have changed since its client's read.

    Args:
        session: The command's session.
        key: The typed key.
        attempt: It has a `known_digest`.
        own: The removal, which this attempt is about to make, or an earlier one has made.
        found: The member's present value.

    Raises:
        CommandError: A request failed, and this attempt has removed nothing.
    """
    attempt.replaced = own.digest
    if own.digest in (0, attempt.known_digest):
        return
    try:
        if own.is_earlier:
            found = (yield from read_note(session, key, attempt.call_id, own.number)).value
        elif found is not None:
            yield from write_note(session, key, attempt.call_id, own.number, found)
    except CommandError as error:
        if error.code != "NOREPLICAS":  # The removal itself needs no majority.
            raise
    attempt.replaced_value = found if digest_of(found) == own.digest else None


def _call(
    session: Session, key: bytes, call_id: bytes, number: int, request: ConditionalRequest
) -> Steps[Decision]:
    bits = session.host.node.topology.partition_bits
    name = hidden_key(session.keyspace, key, bits, _PURPOSE + call_id + number.to_bytes(2))
    return as_node(execute(ConditionalCall(session.keyspace, name, request, moment=MOMENT)))
