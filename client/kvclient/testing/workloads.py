"""The workloads that clients run during faults. Each is designed to reveal a kind of violation.

    set        puts new keys, each once                     reveals lost writes
    register   rewrites its own key, reads others' too      reveals stale reads
    context    puts shared keys with the context of a read  reveals lost siblings
    rewrite    puts, deletes and rewrites its own keys      reveals resurrected values
    mixed      reads, puts and deletes shared and own keys  resembles an application

Invariants:
- Every value is a token that no other write has.
- A worker runs one operation at a time, and waits for its turn under the rate limit.
- Each worker has its own random generator, so a seed reproduces its choices, though not its timing.
- Errors from the store are recorded and never raised.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from kvclient._api.async_keyspace import AsyncSessionClient
from kvclient.errors import KVError
from kvclient.results import Record, WriteResult
from kvclient.testing.history import DEFAULT, Op, Recorder

STRICT = "strict"
KEPT = "kept"
STRICT_KEPT = "strict-kept"
KEYSPACES = f"""\
[keyspace.{STRICT}]
sloppy = false

[keyspace.{KEPT}]
resolve = "siblings"

[keyspace.{STRICT_KEPT}]
resolve = "siblings"
sloppy = false
"""
"""The cluster.toml text for the keyspaces that the workloads need in addition to `default`."""

SHARED_KEYS = 1_000
DELETED_KEYS = 200
"""The number of shared keys that the workload sometimes deletes. The other shared keys are never
deleted, because the checker cannot tell a lost write from a delete.
"""
KEPT_KEYS = 16
WRITES_OF_A_KEY = 2_000
"""A worker switches to a new key after this many writes, because the checker's cost is quadratic in
the number of writes to a key.
"""
_TRIES = 10


@dataclass(slots=True)
class Tally:
    """Running totals of a load, for a progress display."""

    done: int = 0
    failed: int = 0
    worst_ms: float = 0.0
    latest_worst_ms: float = 0.0
    """The highest latency since the caller last reset this to 0."""

    def add(self, op: Op) -> None:
        """Count the finished operation `op`."""
        took_ms = op.latency_ms or 0.0
        self.done += 1
        self.failed += op.end != "ok"
        self.worst_ms = max(self.worst_ms, took_ms)
        self.latest_worst_ms = max(self.latest_worst_ms, took_ms)


class Pace:
    """A rate limiter that spaces the operations of all workers evenly."""

    BACKLOG_S = 0.1
    """Seconds' worth of unused rate that the limiter saves up for a later burst."""

    def __init__(self, rate: float) -> None:
        """Allow `rate` operations per second."""
        self._gap_s = 1.0 / rate
        self._next_s = 0.0

    async def turn(self) -> None:
        """Wait until the rate limit allows the next operation."""
        now_s = asyncio.get_running_loop().time()
        self._next_s = max(self._next_s + self._gap_s, now_s - self.BACKLOG_S)
        if self._next_s > now_s:
            await asyncio.sleep(self._next_s - now_s)


class Worker:
    """Runs and records the operations of one session.

    Args:
        number: The worker's number, which is unique in the run.
        session: The session that it uses.
        recorder: Records its operations.
        chance: Its random generator.
        pace: The shared rate limiter.
        tally: Receives running totals.
        keyspace: The keyspace that it uses.
        place: Its index among the workers of the same workload.
        peers: The number of workers of that workload, including this one.
    """

    def __init__(
        self,
        number: int,
        session: AsyncSessionClient,
        recorder: Recorder,
        *,
        chance: random.Random,
        pace: Pace,
        tally: Tally,
        keyspace: str = DEFAULT,
        place: int = 0,
        peers: int = 1,
    ) -> None:
        self.number = number
        self.place = place
        self.peers = peers
        self.chance = chance
        self.keyspace = keyspace
        self.count = 0
        """The number of puts so far."""
        self._space = session.keyspace(keyspace)
        self._recorder = recorder
        self._pace = pace
        self._tally = tally

    async def put(self, key: str, *, context: Record | None = None, read: Op | None = None) -> Op:
        """Put a new unique value, and return the recorded operation.

        Args:
            key: The key.
            context: A record whose context the put uses.
            read: The recorded get that returned that record.
        """
        self.count += 1
        token = f"{self.number}.{self.count}"
        given = None if context is None else context.context
        op = await self._begun("put", key, value=token, context=None if read is None else read.op)
        return await self._written(op, self._space.put(key, token.encode(), context=given))

    async def delete(self, key: str) -> Op:
        """Delete `key`, and return the recorded operation."""
        op = await self._begun("delete", key)
        return await self._written(op, self._space.delete(key))

    async def get(self, key: str) -> tuple[Op, Record | None]:
        """Read `key`. Return the recorded operation and the record (None if absent or on
        failure).
        """
        op = await self._begun("get", key)
        try:
            record = await self._space.get_record(key)
        except KVError as error:
            self._recorder.failed(op, error)
            record = None
        else:
            self._recorder.ok(op, values_of(record, is_kept=self.keyspace in (KEPT, STRICT_KEPT)))
        self._tally.add(op)
        return op, record

    async def _begun(
        self, f: str, key: str, *, value: str | None = None, context: int | None = None
    ) -> Op:
        await self._pace.turn()
        return self._recorder.invoke(
            self.number, f, key, value=value, keyspace=self.keyspace, context=context
        )

    async def _written(self, op: Op, write: Awaitable[WriteResult]) -> Op:
        try:
            result = await write
        except KVError as error:
            self._recorder.failed(op, error)
        else:
            self._recorder.ok(op, nodes=result.acked_by)
        self._tally.add(op)
        return op


def values_of(record: Record | None, *, is_kept: bool) -> list[str]:
    """Return the values in `record`: all live siblings if the keyspace keeps siblings (`is_kept`),
    otherwise only the winner.
    """
    if record is None:
        return []
    if is_kept and record.siblings:
        return [each.value.decode() for each in record.siblings if each.value is not None]
    return [] if record.value is None else [record.value.decode()]


# ---- workloads ----


async def _step_set(worker: Worker) -> None:
    """Put a new key, and sometimes read an earlier one."""
    await worker.put(f"s{worker.place}.{worker.count}")
    if worker.chance.random() < 0.2:
        await worker.get(f"s{worker.place}.{worker.chance.randrange(worker.count)}")


def _own_key(worker: Worker, letter: str, place: int | None = None) -> str:
    """Return the key that this worker currently writes, or the corresponding key of the worker with
    index `place`.
    """
    place = worker.place if place is None else place
    return f"{letter}{place}.{worker.count // WRITES_OF_A_KEY}"


async def _step_register(worker: Worker) -> None:
    """Write and read the worker's own key, and sometimes read another worker's key."""
    key = _own_key(worker, "r")
    await worker.put(key)
    await worker.get(key)
    if worker.chance.random() < 0.2:
        await worker.get(_own_key(worker, "r", worker.chance.randrange(worker.peers)))


async def _prepare_context(worker: Worker) -> None:
    """Give every shared key an initial value, so that all later puts have a context."""
    for number in range(worker.place, KEPT_KEYS, worker.peers):
        for _ in range(_TRIES):
            if (await worker.put(f"c{number}")).end == "ok":
                break


async def _step_context(worker: Worker) -> None:
    """Read a shared key, and replace exactly the versions that were read."""
    key = f"c{worker.chance.randrange(KEPT_KEYS)}"
    read, record = await worker.get(key)
    if record is not None:
        await worker.put(key, context=record, read=read)


async def _step_rewrite(worker: Worker) -> None:
    """Put and then delete a key, and sometimes read it after each step."""
    key = f"{_own_key(worker, 'd')}.{worker.chance.randrange(4)}"
    await worker.put(key)
    if worker.chance.random() < 0.5:
        await worker.get(key)
    await worker.delete(key)
    if worker.chance.random() < 0.8:
        await worker.get(key)


async def _step_mixed(worker: Worker) -> None:
    """Read, put or delete a shared key. One time in ten, write and read the worker's own key
    instead.
    """
    what = worker.chance.random()
    number = worker.chance.randrange(SHARED_KEYS)
    key = f"m{number}"
    if what < 0.1:
        await worker.put(_own_key(worker, "o"))
        await worker.get(_own_key(worker, "o"))
    elif what < 0.15:
        await worker.delete(f"m{number % DELETED_KEYS}")
    elif what < 0.6:
        await worker.put(key)
    else:
        await worker.get(key)


@dataclass(frozen=True, slots=True)
class Workload:
    """The behaviour of one kind of worker: `prepare` runs once before the load, and `step`
    repeatedly.
    """

    name: str
    step: Callable[[Worker], Awaitable[None]]
    prepare: Callable[[Worker], Awaitable[None]] | None = None
    keeps_siblings: bool = False


WORKLOADS: Mapping[str, Workload] = {
    each.name: each
    for each in (
        Workload("set", _step_set),
        Workload("register", _step_register),
        Workload("context", _step_context, _prepare_context, keeps_siblings=True),
        Workload("rewrite", _step_rewrite),
        Workload("mixed", _step_mixed),
    )
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The parameters of a load.

    Attributes:
        workloads: The names of the workloads. Workers are assigned to them round-robin.
        seconds: How long new operations are started.
        rate: The total operations per second.
        workers: The number of concurrent workers, each with its own session.
        clients: The number of clients that the workers share. Fewer clients send larger frames,
            which is cheaper for both the clients and the nodes.
        seed: The random seed.
        timeout_s: The timeout of each operation.
        is_strict: Whether to use keyspaces without sloppy quorums, and check real-time order.
    """

    workloads: tuple[str, ...] = ("mixed",)
    seconds: float = 30.0
    rate: float = 500.0
    workers: int = 32
    clients: int = 2
    seed: int = 0
    timeout_s: float = 5.0
    is_strict: bool = False

    def keyspace_of(self, workload: Workload) -> str:
        """Return the keyspace that `workload` uses under this load."""
        if workload.keeps_siblings:
            return STRICT_KEPT if self.is_strict else KEPT
        return STRICT if self.is_strict else DEFAULT
