"""Reduces a watched key to the state that EXEC compares (kvnode.redis.state.watch).

The members of a typed key are represented by the XOR of their hashes. A small key is scanned for
that, and the replicas' summaries have it for a large one. Until they do, WATCH covers only the
members at both ends. EXEC then covers the same ones.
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
from kvnode.redis.typed.keys import Member, Page, Span, TypedKey
from kvnode.redis.typed.summaries import PLACES, Inquiry
from kvnode.redis.values.headers import MEMBER_PROBES, retire_if_empty
from kvnode.runtime.clients.requests import ConditionalCall
from kvproto.formats.conditional import Action, ConditionalRequest

COMPARED_MEMBERS = 256
"""The number of members at each end that WATCH covers while a key has no summaries."""
FIRST_PAGE = 32
"""A watched key with more members than this gets summaries."""
_READ = ConditionalRequest(Action.READ, is_raw=True)
_VALUES = Question(covers_values=True)


def state_of(session: Session, key: bytes, earlier: KeyState | None) -> Steps[KeyState]:
    """Return a key's state, in such a form that it can be compared with an `earlier` one."""
    seen = yield from execute(ConditionalCall(session.keyspace, key, _READ))
    if seen.value is None:
        return KeyState()
    if (key_type := type_in(seen.value)) is None:
        return KeyState(digest_of([seen.value, seen.version, seen.expires_ms]))
    record = digest_of([seen.value, seen.expires_ms])
    try:
        members, is_partial, has_any = yield from _members(
            TypedKey(session, key, key_type), earlier
        )
    except WrongType:  # A plain write has just replaced the key.
        return KeyState(record)
    if not has_any and (yield from retire_if_empty(session, key)):
        return KeyState()
    return KeyState(record, members, is_partial)


def _members(key: TypedKey, earlier: KeyState | None) -> Steps[tuple[int, bool, bool]]:
    """Return the members' hash, whether it is partial, and whether the key is known to exist."""
    span, inquiry = Span(key.key_type.letter), Inquiry(key, _VALUES)
    may_ask = key.key_type in PLACES and not (earlier and earlier.is_partial)
    yield from key.open()
    if may_ask and (answer := (yield from inquiry.before_scan())):
        return answer.fingerprint, False, answer.total > 0
    page = yield from key.page(span, FIRST_PAGE)
    if may_ask and page.cursor and (answer := (yield from inquiry.ask())):
        return answer.fingerprint, False, answer.total > 0
    most = None if earlier and not earlier.is_partial else COMPARED_MEMBERS
    first, count, is_whole = yield from _hash_of(key, span, page, most)
    has_any = count > 0 and key.key_type not in MEMBER_PROBES
    if is_whole:
        return first, False, has_any
    span = span._replace(is_reverse=True)
    last, _, _ = yield from _hash_of(key, span, (yield from key.page(span, FIRST_PAGE)), most)
    return first << 128 | last, True, has_any


def _hash_of(
    key: TypedKey, span: Span, page: Page, most: int | None
) -> Steps[tuple[int, int, bool]]:
    """Return the hash and the number of a span's first `most` members, and whether that is all."""
    result = count = 0
    while True:
        some: list[Member] = page.members if most is None else page.members[: most - count]
        result = reduce(xor, [member_hash(each.name, each.value) for each in some], result)
        count += len(some)
        if len(some) < len(page.members) or not page.cursor:
            return result, count, len(some) == len(page.members)
        limit = PAGE_KEYS if most is None else max(FIRST_PAGE, most - count + 1)
        page = yield from key.page(span, limit, page.cursor)
