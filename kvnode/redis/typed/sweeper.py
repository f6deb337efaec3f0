"""Runs the sweeps and checks that the core has found due (kvnode.core.jobs.reaping.typed_work)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from kvnode.core.keys import StorageKey, decode_key, keyspace_of
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, Session, node_session
from kvnode.redis.typed.sweeps import check, sweep
from kvnode.redis.values.latching import release_latches

log = logging.getLogger(__name__)

SWEEPS_AT_ONCE = 8
"""The number of typed keys that one node cleans up at the same time."""


class Sweeper:
    """Works through one node's typed keys that need cleanup."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._cleanup = host.node.background.record_cleanup
        self._workers = 0
        self._running: set[StorageKey] = set()
        self.removed = 0
        """The number of members of deleted and expired keys that this node has removed."""

    def poll(self) -> None:
        """Start workers for the keys that are waiting. Call this regularly."""
        for _ in range(min(SWEEPS_AT_ONCE - self._workers, len(self._cleanup.typed))):
            self._workers += 1
            self._host.spawn(self._work())

    def _work(self) -> Steps[None]:
        work, host = self._cleanup.typed, self._host
        try:
            while not host.why_closed():
                # Take one of each, so that neither kind starves the other.
                now_ms = host.wall_ms()
                sweeps, checks = work.take_sweeps(1), work.take_checks(1, now_ms)
                if not (sweeps or checks):
                    return
                for key, cutoff_ms in sweeps:
                    self.removed += (yield from self._run(sweep, key, cutoff_ms)) or 0
                for key in checks:
                    yield from self._run(check, key, now_ms - self._cleanup.grace_ms)
        finally:
            self._workers -= 1

    def _run(
        self, job: Callable[[Session, bytes, int], Steps[Any]], key: StorageKey, cutoff_ms: int
    ) -> Steps[Any]:
        if key in self._running or self._host.node.topology.stored(keyspace_of(key)) is None:
            return None
        keyspace, name, _ = decode_key(key)
        self._running.add(key)
        session = node_session(self._host, keyspace)
        try:
            return (yield from job(session, name, cutoff_ms))
        except CommandError as error:
            log.debug("typed_key_cleanup_postponed why=%s", error)
            if job is check:  # A sweep is found again by the next round of the cleanup job.
                self._cleanup.typed.check(key, self._host.wall_ms() + self._cleanup.grace_ms)
            return None
        finally:
            release_latches(session)
            self._running.discard(key)
