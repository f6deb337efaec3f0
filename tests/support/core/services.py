"""Helpers for testing a background service without a node."""

from __future__ import annotations

from functools import partial

from kvnode.core.jobs.service import NewId, Registry, Tick
from kvnode.core.messages import Instant, Outbox
from kvnode.core.request_ids import RequestIdAllocator, make_tag
from tests.unit.core.builders import NOW, WALL_MS

TAG = make_tag(0b1010, 1)


def new_ids() -> NewId:
    """Return a function that allocates the request ids TAG | 1, TAG | 2, and so on."""
    return partial(RequestIdAllocator(0).next, TAG)


def registry(actor: int = 0) -> Registry:
    """Return an empty registry of background services."""
    return Registry(RequestIdAllocator(actor))


def tick(now: int = NOW, out: Outbox | None = None, wall_ms: int = WALL_MS, **flags: bool) -> Tick:
    """Return the `Tick` that a background service receives in each turn. Without `out`, its
    messages are discarded.
    """
    return Tick(Instant(now), wall_ms, Outbox() if out is None else out, **flags)
