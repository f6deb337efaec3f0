"""The reads, writes and latches of evictions, as steps on this node's coordinator and store."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import ClientGet, ClientWrite, Failure, Instant, PutResult
from kvnode.core.replica.replica import Replica, UnreadableRecord
from kvnode.core.requests.latches.requester import Latches, pin_of
from kvnode.core.requests.latches.table import EXCLUSIVE
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.ring.quorums import Scope, complete_r
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Consistency, Keyspace
from kvnode.core.tasks.request_tags import job_tag
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import Fetch, Sleep, Steps, Together, Wait
from kvnode.core.tasks.window import Window
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Record
from kvnode.core.versions.resolve import EVICTION_MARK
from kvnode.core.writes.operation import Operation

RETRY_US = 1_000_000
_TIMEOUT_US = 5_000_000
_LATCH_POLL_US = 1_000, 20_000
"""The shortest and the longest pause between looks for a latch, which is granted between turns."""

_Result = TypeVar("_Result")


def client_id(replica: Replica) -> bytes:
    """Return the bytes with which the write ids of this node's evictor begin."""
    return EVICTION_MARK + replica.actor.to_bytes(8)[len(EVICTION_MARK) :]


class Write(NamedTuple):
    """A write that an eviction makes."""

    key: StorageKey
    operation: Operation
    seen: Context
    timestamp: int


class Postponed(Exception):
    """An eviction cannot be completed now."""

    def __init__(self, delay_us: int = RETRY_US) -> None:
        self.delay_us = delay_us


class Requests:
    """Makes the requests of all evictions. Each method raises `Postponed` if its request fails."""

    __slots__ = ("_coordinator", "_latches", "_replica", "runner", "window")

    def __init__(
        self,
        runner: Runner,
        replica: Replica,
        coordinator: Coordinator,
        latches: Latches,
        most: int,
    ) -> None:
        """At most `most` quorum reads and writes are in flight."""
        self.runner, self._replica = runner, replica
        self._coordinator, self._latches = coordinator, latches
        self.window = Window(lambda: most)

    def pause(self, delay_us: int) -> Sleep:
        """Return the step that waits this long."""
        return Sleep(self.runner.tick.now + delay_us)

    def local_read(self, key: StorageKey) -> Steps[Record]:
        """Return this node's record."""
        yield Fetch([key])
        try:
            return self._replica.peek(key)
        except UnreadableRecord as exc:
            raise Postponed from exc

    def quorum_read(
        self, keyspace: Keyspace, key: StorageKey, level: Consistency | None = None
    ) -> Steps[Record]:
        """Return a record with every acknowledged write that a level, or the keyspace's, sees."""

        def begin(resume: Callable[[Record | None], None]) -> None:
            r, scope = complete_r(self._replica.topology, keyspace), self._scope(level)
            get = ClientGet(
                0, key, keyspace, r, self._deadline(), NOTHING_SEEN, b"", False, scope=scope
            )
            self._coordinator.read_record(
                get, lambda found, is_all: resume(found if is_all else None)
            )

        record: Record | None = yield from self._send(begin)
        if record is None:
            raise Postponed
        return record

    def write(self, keyspace: Keyspace, writes: Sequence[Write]) -> Steps[list[PutResult]]:
        """Make some writes concurrently, and return their results."""
        each = [self._send(partial(self._begin_write, keyspace, write)) for write in writes]
        results: list[Any] = yield Together(each)
        if any(isinstance(result, Failure) for result in results):
            raise Postponed
        return results

    def latched(self, keyspace: Keyspace, key: StorageKey, steps: Steps[_Result]) -> Steps[_Result]:
        """Run a generator while no Redis command uses a key."""
        name, gives_up_at = int.from_bytes(key[:8]), self._deadline()
        wanted = {keyspace.name: dict.fromkeys((name, pin_of(name)), EXCLUSIVE)}
        hold = self._latches.acquire(wanted, is_everywhere=True)
        pause_us, longest_us = _LATCH_POLL_US
        while not hold.is_granted and self.runner.tick.now < gives_up_at:
            yield self.pause(pause_us)
            pause_us = min(2 * pause_us, longest_us)
        if not hold.is_granted:
            self._latches.release(hold)
            raise Postponed
        # This has no `finally`, which would also run when a stopped node's tasks are discarded.
        try:
            result = yield from steps
        except Postponed:
            self._latches.release(hold)
            raise
        self._latches.release(hold)
        return result

    def _send(self, begin: Callable[[Callable[[Any], None]], None]) -> Steps[Any]:
        def request() -> Steps[Any]:
            return (yield Wait(begin))

        return self.window.run(request())

    def _begin_write(
        self, keyspace: Keyspace, write: Write, resume: Callable[[PutResult | Failure], None]
    ) -> None:
        replica, internal = self._replica, self._coordinator.internal
        write_id = client_id(replica) + replica.request_ids.next(job_tag(None)).to_bytes(8)
        internal.writes.append(
            ClientWrite(
                internal.expect(resume), write.key, keyspace, keyspace.w, self._deadline(),
                write.seen, write_id, write.timestamp, write.operation, scope=self._scope(None),
            )
        )  # fmt: skip

    def _scope(self, level: Consistency | None) -> Scope | None:
        topology = self._replica.topology
        if not topology.is_multi_region:
            return None
        return node_scope(topology, self._replica.number)._replace(level=level)

    def _deadline(self) -> Instant:
        return Instant(self.runner.tick.now + _TIMEOUT_US)
