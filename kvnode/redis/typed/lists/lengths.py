"""Gets a long list's length from its replicas' summaries, so that pushes need not wait for a pass.

A pass reads every item through a quorum, and takes seconds. A replica builds a summary from its own
store many times faster, and keeps that of a long list ready for the next home.

Invariant: an answer is used only if the home has changed no item while it was requested.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from copy import copy
from dataclasses import replace

from kvnode.core.typed_keys import KeyType
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.list_entries import FIRST, LAST
from kvnode.redis.state.list_memory import ListMemory
from kvnode.redis.state.session import Session
from kvnode.redis.typed.homes import call_replica, replicas_of
from kvnode.redis.typed.keys import Span, TypedKey
from kvnode.redis.typed.summaries import SCANNED_MEMBERS, SIZE, Inquiry, summary_answer

RETRY_MS = 50
"""The least time between two measurements of one list."""
_DRAIN_TRIES, _DRAIN_S = 10, 0.005
"""How a measurement waits for the changes that had begun before it."""
_KEEP_TIMEOUT_S = 1.0
_RIGHT_END = Span(FIRST, FIRST, LAST, is_reverse=True)


def measure(key: TypedKey, memory: ListMemory) -> Steps[None]:
    """Try to give a memory its length. Other commands wait for `memory.measuring` meanwhile.

    Raises:
        CommandError: A read failed.
    """
    host = key.session.host
    if memory.measuring or abs(host.wall_ms() - memory.measured_ms) < RETRY_MS:
        return
    memory.measuring = asyncio.Event()
    try:
        yield from _ask(_with_reachable_quorum(key), memory)
    finally:
        memory.measuring.set()
        memory.measuring, memory.measured_ms = None, host.wall_ms()
    if not memory.has_length:
        # The former home's last writes may have reached only one replica. A scan repairs them, and
        # the pass has begun at the other end.
        yield from key.page(_RIGHT_END, SCANNED_MEMBERS)


def _ask(key: TypedKey, memory: ListMemory) -> Steps[None]:
    for _ in range(_DRAIN_TRIES):
        invalidations = memory.invalidations
        with memory.watch() as watch:
            if not watch.changed and (answer := (yield from Inquiry(key, SIZE).ask())) is None:
                return
        if key.watermark != memory.watermark or invalidations != memory.invalidations:
            return
        if not watch.changed:
            assert answer is not None
            memory.length, memory.has_length = answer.total, True
            return
        yield from sleep(_DRAIN_S)


def _with_reachable_quorum(key: TypedKey) -> TypedKey:
    """Let one replica answer alone if a read would count fallback nodes, which have no summary."""
    session = key.session
    topology, coordinator = session.host.node.topology, session.host.node.coordinator
    replicas = replicas_of(topology, session.keyspace, key.key)
    if sum(map(coordinator.can_coordinate, replicas)) == 1:
        key = copy(key)
        key.session = replace(session, terms=session.terms._replace(r=1))
    return key


def keep_summaries(session: Session, key: bytes, watermark: int) -> Steps[None]:
    """Have every healthy replica build a list's summary, or keep the one that it has."""
    node, arguments = session.host.node, [KeyType.LIST.letter, b"%d" % watermark, b"", b"", b""]
    with suppress(CommandError):  # The keyspace has been dropped.
        replicas = replicas_of(node.topology, session.keyspace, key)
        for each in filter(node.coordinator.can_coordinate, replicas):
            yield from call_replica(session, each, key, summary_answer, arguments, _KEEP_TIMEOUT_S)
