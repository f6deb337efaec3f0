"""Lets the connections of one node take turns at a watched key whose transactions conflict.

Clients that retry their transactions on one key would otherwise spend most of the node's time on
attempts that fail. After a conflict, WATCH therefore waits briefly until the connections that watch
the key already have sent their EXEC. This affects only speed: EXEC checks the keys in any case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import Watch
from kvnode.redis.values.latching import without_latches
from kvnode.redis.values.leases import Name

WAIT_S = 0.25
"""The longest that WATCH waits for other clients."""
_CONTENDED_S = 5.0
"""How long a key counts as contended after a conflict."""
_KEYS_MAX = 1_024


def note_conflict(session: Session, watch: Watch) -> None:
    """Record that a transaction has failed because its watched keys have changed."""
    contended = session.host.contended_until
    if len(contended) >= _KEYS_MAX:
        contended.clear()
    contended[min(watch.states)] = monotonic() + _CONTENDED_S


def take_turn(session: Session, watch: Watch, names: Sequence[Name]) -> Steps[None]:
    """Wait for the watchers of a contended key. The turn lasts until `watch` has ended."""
    host, name = session.host, min(names)
    if host.contended_until.get(name, 0) > monotonic():
        turn = watch.turns.enter_context(host.key_queues.join((Watch, name)))
        if not turn.is_set() and session.may_block and session.latches.is_alone:
            yield from without_latches(session, wait(_briefly(turn)))


async def _briefly(turn: asyncio.Event) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(turn.wait(), WAIT_S)
