"""Lets a command read its own node's copy of a key, where its latches have shown that to be safe.

The session keeps the matches of its latches (kvnode.core.requests.quorum.own_copy). Each read gets
that of its key, and the core decides whether it still holds.

Invariant: a match was established after every command that uses it had begun, and after that
command had taken its last lease. Otherwise the command could miss a write that it must see.
"""

from __future__ import annotations

from typing import Any, TypeVar

from kvnode.core.base.leaf_match import PREFIX_SHIFT
from kvnode.core.messages.events import GetResult
from kvnode.redis.procedures.steps import Steps, with_requests
from kvnode.redis.state.session import Session
from kvnode.runtime.clients.requests import Read, Request, ScanRequest, ScanResult
from kvproto.formats.token import token

T = TypeVar("T")


def with_matches(session: Session, steps: Steps[T]) -> Steps[T]:
    """Run a command with the session's matches added to its reads, and count how it has read."""
    matches, sources = session.latches.matches, set[bool]()

    def add_match(request: Request) -> Request:
        if type(request) is Read:
            key = request.collection or request.key
        elif type(request) is ScanRequest and request.collection:
            key = request.collection
        else:
            return request
        match = matches.get((request.keyspace, token(request.keyspace, key) >> PREFIX_SHIFT))
        return request if match is None else request._replace(match=match)

    def add_matches(requests: list[Request]) -> list[Request]:
        return [*map(add_match, requests)] if matches else requests

    def note_sources(responses: list[Any]) -> None:
        for each in responses:
            if type(each) is GetResult or type(each) is ScanResult:
                sources.add(each.is_own_copy)

    try:
        return (yield from with_requests(steps, add_matches, note_sources))
    finally:
        if sources:
            session.host.totals.reading_commands[all(sources)] += 1


def matched_leaf(session: Session, key: bytes) -> int:
    """Return this node's leaf for a key if all its records still match, and otherwise 0."""
    prefix = token(session.keyspace, key) >> PREFIX_SHIFT
    match = session.latches.matches.get((session.keyspace, prefix))
    if match is None or match.since != match.log.position:
        return 0
    return session.host.node.latches.own_copy.leaf(session.keyspace, prefix)


def with_callers_match(
    session: Session, key: bytes, caller: int, leaf: int, steps: Steps[T]
) -> Steps[T]:
    """Run a procedure at a key's home, with a match if its leaf is the caller's `matched_leaf`."""
    own_copy, keyspace = session.host.node.latches.own_copy, session.keyspace
    if not own_copy.is_equal(keyspace, prefix := token(keyspace, key) >> PREFIX_SHIFT, leaf):
        return (yield from with_matches(session, steps))
    session.latches.matches[keyspace, prefix] = own_copy.watch(prefix, caller)
    try:
        return (yield from with_matches(session, steps))
    finally:
        own_copy.unwatch(prefix)
