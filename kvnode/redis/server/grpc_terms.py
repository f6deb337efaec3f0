"""Converts the fields of `KV.Commands` that concern retries, r and the TTL, and checks them."""

from __future__ import annotations

from kvnode.core.constants import WRITE_ID_BYTES
from kvnode.redis.state.list_entries import FIRST, POSITION_END
from kvnode.redis.state.terms import (
    NO_TERMS,
    Allowance,
    Attempt,
    HeldClaims,
    Placement,
    Rest,
    Terms,
    Total,
)
from kvnode.redis.typed.lists.claims import POP_ITEMS_MAX
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from kvproto.policy.command_retries import ATTEMPTS_MAX, CALL_ID_BYTES, PUSHES, takes_call_id

_DIVISIBLE = b"LTRIM", b"ZREMRANGEBYSCORE"


def terms_of(
    message: kv_pb2.CommandsRequest, commands: list[list[bytes]], allowance: Allowance
) -> Terms:
    """Return a request's terms, given the allowance of its stream, or raise InvalidOperation."""
    if message.ttl_ms and message.expires_ms:
        raise InvalidOperation("a request can have ttl_ms or expires_ms, but not both")
    attempt = _attempt_of(message, commands, allowance) if message.HasField("attempt") else None
    if message.may_divide and (len(commands) != 1 or commands[0][0].upper() not in _DIVISIBLE):
        raise InvalidOperation("may_divide needs a request with only LTRIM or ZREMRANGEBYSCORE")
    rest = Rest() if message.may_divide else None
    terms = Terms(attempt, message.r, message.ttl_ms, message.expires_ms, message.keep_ttl, rest)
    return terms if any(terms) else NO_TERMS


def _attempt_of(
    message: kv_pb2.CommandsRequest, commands: list[list[bytes]], allowance: Allowance
) -> Attempt:
    given = message.attempt
    if not message.until or given.number >= ATTEMPTS_MAX:
        raise InvalidOperation(f"an attempt needs until, and a number below {ATTEMPTS_MAX}")
    if given.failed_at > message.until:
        raise InvalidOperation("failed_at must not be after until")
    if not (given.call_id or given.increment_id):
        return Attempt(allowance, given.number, failed_at=given.failed_at)
    if len(given.call_id) != CALL_ID_BYTES or not 0 < given.began <= message.until:
        raise InvalidOperation(f"a call id has {CALL_ID_BYTES} bytes, and needs began before until")
    if len(given.increment_id) not in (0, WRITE_ID_BYTES):
        raise InvalidOperation(f"increment_id must have {WRITE_ID_BYTES} bytes")
    total = None
    if given.increment_id:
        total = Total(given.increment_id, given.total, given.allows_fraction)
    if not takes_call_id(commands, has_total=total is not None):
        raise InvalidOperation("a retry cannot recognise these commands, so omit the call id")
    placement = None
    if any(each[0].upper() in PUSHES for each in commands):
        if not 0 < given.position < POSITION_END:
            raise InvalidOperation("a push with a call id needs a timestamp as its position")
        placement = Placement(given.position, given.is_position_final)
    return Attempt(
        allowance, given.number, given.call_id, given.began, total, given.failed_at,
        given.known_digest, placement,
    )  # fmt: skip


def held_claims(message: kv_pb2.PopClaims) -> HeldClaims:
    """Return the claims that a client confirms or gives back, or raise InvalidOperation."""
    names, versions = message.positions[:], message.versions[:]
    is_valid = all(versions) and all(each.startswith(FIRST) for each in names)
    if not (is_valid and 0 < len(names) == len(versions) <= POP_ITEMS_MAX):
        raise InvalidOperation("these are not the claims of a pop")
    pairs = zip(names, versions, strict=True)
    return HeldClaims(message.key, [x for name, version in pairs for x in (name, b"%d" % version)])


def fill_claims(message: kv_pb2.PopClaims, claims: HeldClaims) -> None:
    """Make an empty message represent a pop's claims."""
    message.key = claims.key
    message.positions.extend(claims.held[::2])
    message.versions.extend(map(int, claims.held[1::2]))
