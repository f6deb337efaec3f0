"""The keys that the current thread or task is computing for `get_or_set`.

A `compute` that requests its own key must not wait for its own lock. The sync and the async API
share this module, because the inner call can use any client.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeAlias

from kvclient._base.key_names import Name

CacheKey: TypeAlias = tuple[bytes, str, Name]
"""The id of a cluster, a keyspace, and a key's name."""

_computations: ContextVar[tuple[list[CacheKey], ...]] = ContextVar("computations", default=())
"""Each list holds a key until its computation ends. A task that inherits it can outlive that."""


@contextmanager
def computing(key: CacheKey | None) -> Iterator[None]:
    """Mark a key for this thread or task, and for the tasks that it starts meanwhile."""
    running = [] if key is None else [key]
    token = _computations.set((*_computations.get(), running))
    try:
        yield
    finally:
        running.clear()
        _computations.reset(token)


def is_computing(key: CacheKey) -> bool:
    """Return whether the caller runs inside a computation of this key."""
    return any(key in running for running in _computations.get())
