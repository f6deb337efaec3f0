"""Reduces a watched key to the state that EXEC compares (kvnode.redis.state.watch).

The members of a typed key are represented by the XOR of their hashes. A small key is scanned for
that, and so is a large one until the replicas' summaries have the result.
"""

from __future__ import annotations

from functools import reduce
from operator import xor

from kvnode.core.constants import PAGE_KEYS
from kvnode.core.jobs.summaries.summary import Question, member_hash
from kvnode.core.typed_keys import type_in
from kvnode.redis.procedures.steps import Steps, execute
from kvnode.redis.protocol.replies import WrongType
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import KeyState, digest_of
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.typed.summaries import PLACES, Inquiry
from kvnode.redis.values.headers import MEMBER_PROBES, retire_if_empty
from kvnode.runtime.clients.requests import ConditionalCall
from kvproto.formats.conditional import Action, ConditionalRequest

FIRST_PAGE = 32
"""A watched key with more members than this gets summaries."""
_READ = ConditionalRequest(Action.READ, is_raw=True)
_VALUES = Question(covers_values=True)


def state_of(session: Session, key: bytes) -> Steps[KeyState]:
    """Return a key's state."""
    seen = yield from execute(ConditionalCall(session.keyspace, key, _READ))
    if seen.value is None:
        return KeyState()
    if (key_type := type_in(seen.value)) is None:
        return KeyState(digest_of([seen.value, seen.version, seen.expires_ms]))
    record = digest_of([seen.value, seen.expires_ms])
    try:
        members, has_any = yield from _members(TypedKey(session, key, key_type))
    except WrongType:  # A plain write has just replaced the key.
        return KeyState(record)
    if not has_any and (yield from retire_if_empty(session, key)):
        return KeyState()
    return KeyState(record, members)


def _members(key: TypedKey) -> Steps[tuple[int, bool]]:
    """Return the members' hash, and whether the key is known to exist."""
    span, inquiry = Span(key.key_type.letter), Inquiry(key, _VALUES)
    may_ask = key.key_type in PLACES
    yield from key.open()
    answer = (yield from inquiry.before_scan()) if may_ask else None
    result, has_any, limit, cursor = 0, False, FIRST_PAGE, b""
    while answer is None:
        members, cursor = yield from key.page(span, limit, cursor)
        result = reduce(xor, [member_hash(each.name, each.value) for each in members], result)
        has_any, limit = has_any or bool(members), PAGE_KEYS
        if not cursor:
            return result, has_any and key.key_type not in MEMBER_PROBES
        answer = (yield from inquiry.after_page()) if may_ask else None
    return answer.fingerprint, answer.total > 0
