"""The workloads that clients run during faults. Each is designed to reveal a kind of violation.

    set        puts new keys, each once                     reveals lost writes
    register   rewrites its own key, reads others' too      reveals stale reads
    context    puts shared keys with the context of a read  reveals lost siblings
    rewrite    puts, deletes and rewrites its own keys      reveals resurrected values
    mixed      reads, puts and deletes shared and own keys  resembles an application
    cas        calls conditional operations on hot keys     reveals non-linearizable results
    cart       adds items to shared carts, and removes them reveals lost changes of `update`
    hash-cart  does the same with hashes, and clears them   reveals lost and resurrected fields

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
from typing import Any

from kvclient._api.async_keyspace import AsyncSessionClient
from kvclient.errors import ConditionFailed, KVError, Uncertain
from kvclient.merges import add_members, members_of, merge_sets, remove_members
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
HOT_KEYS = 6
SEQUENCE_KEYS = 2
"""The number of keys that the `cas` workload uses at a time, and how many of them are sequences."""
OPERATIONS_PER_NEW_KEY = 2_500
"""After this many operations of a run, `cas` replaces its oldest key with a new one. A long run
thus covers many partitions, and the history of each key stays short enough for other checkers.
"""
CARTS = 20
OPERATIONS_PER_CARTS = 20_000
"""After this many operations of a run, `cart` goes on with new carts, so that carts stay small."""
_HASH_CART = "hash-"
"""The prefix of the carts that are hashes. `update` maintains the others."""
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
        self.failed += not op.is_answered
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
        key_prefix: Text that precedes each key in the cluster, but not in the history.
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
        key_prefix: str = "",
    ) -> None:
        self.number = number
        self.place = place
        self.peers = peers
        self.chance = chance
        self.keyspace = keyspace
        self.count = 0
        """The number of puts so far."""
        self._space = session.keyspace(keyspace)
        self._prefix = key_prefix
        self._recorder = recorder
        self._pace = pace
        self._tally = tally

    @property
    def recorded(self) -> int:
        """The number of operations that all workers together have started."""
        return len(self._recorder.history.ops)

    async def put(self, key: str, *, context: Record | None = None, read: Op | None = None) -> Op:
        """Put a new unique value, and return the recorded operation.

        Args:
            key: The key.
            context: A record whose context the put uses.
            read: The recorded get that returned that record.
        """
        token = self._new_token()
        given = None if context is None else context.context
        op = await self._begun("put", key, value=token, context=None if read is None else read.op)
        write = self._space.put(self._prefix + key, token.encode(), context=given)
        return await self._written(op, write)

    async def delete(self, key: str) -> Op:
        """Delete `key`, and return the recorded operation."""
        op = await self._begun("delete", key)
        return await self._written(op, self._space.delete(self._prefix + key))

    async def get(self, key: str) -> tuple[Op, Record | None]:
        """Read `key`. Return the recorded operation and the record (None if absent or on
        failure).
        """
        op = await self._begun("get", key)
        try:
            record = await self._space.get_record(self._prefix + key)
        except KVError as error:
            self._recorder.failed(op, error)
            record = None
        else:
            self._recorder.ok(op, values_of(record, is_kept=self.keyspace in (KEPT, STRICT_KEPT)))
        self._tally.add(op)
        return op, record

    async def get_latest(self, key: str) -> Op:
        """Read `key` with a linearizable read, and return the recorded operation."""
        op = await self._begun("get_latest", key)
        try:
            latest = await self._space.get_latest(self._prefix + key)
        except KVError as error:
            self._recorder.failed(op, error)
        else:
            if latest is None:
                self._recorder.ok(op, version=0)
            else:
                self._recorder.ok(op, [latest.value.decode()], version=latest.version)
        self._tally.add(op)
        return op

    async def put_if(self, key: str, condition: str, expected: int | str | None = None) -> Op:
        """Put a new unique value if a condition holds, and return the recorded operation.

        Args:
            key: The key.
            condition: One of `history.CONDITIONS`.
            expected: The version or value that the condition compares with.
        """
        token = self._new_token()
        op = await self._begun("put_if", key, value=token, condition=condition, expected=expected)
        write = self._space.put_if(self._prefix + key, token.encode(), **self._options(op))
        return await self._written_conditionally(op, write)

    async def delete_if(self, key: str, condition: str, expected: int | str | None = None) -> Op:
        """Delete `key` if a condition holds. The arguments and result are those of `put_if`."""
        op = await self._begun("delete_if", key, condition=condition, expected=expected)
        write = self._space.delete_if(self._prefix + key, **self._options(op))
        return await self._written_conditionally(op, write)

    async def next_number(self, key: str) -> Op:
        """Take the next number of the sequence `key`, and return the recorded operation."""
        op = await self._begun("next_number", key)
        return await self._written_conditionally(op, self._space.next_number(self._prefix + key))

    async def get_cart(self, key: str) -> Op:
        """Read the items of the cart `key`, and return the recorded operation."""
        op = await self._begun("get_cart", key)
        carts, stored = self._space.as_json(), self._prefix + key
        try:
            if key.startswith(_HASH_CART):
                items = {item async for item in carts.hash(stored)}
            else:
                items = members_of(await carts.get(stored, merge=merge_sets))
        except KVError as error:
            self._recorder.failed(op, error)
        else:
            self._recorder.ok(op, sorted(items))
        self._tally.add(op)
        return op

    async def add_item(self, key: str) -> set[str]:
        """Add a new unique item to the cart `key`. Return its items, or none after a failure."""
        item = self._new_token()
        op = await self._begun("add_item", key, value=item)
        return await self._updated(op, add_members(item))

    async def remove_item(self, key: str, item: str) -> set[str]:
        """Remove `item` from the cart `key`. The result is that of `add_item`."""
        op = await self._begun("remove_item", key, value=item)
        return await self._updated(op, remove_members(item))

    async def add_field(self, key: str) -> Op:
        """Add a new unique item to the hash `key`, and return the recorded operation."""
        item = self._new_token()
        op = await self._begun("add_item", key, value=item)
        await self._changed_cart(op, self._space.as_json().hash(self._prefix + key).put(item, 1))
        return op

    def recently_added(self, key: str) -> list[str]:
        """Return the items of all workers' latest acknowledged additions to the cart `key`."""
        ops = self._recorder.history.ops[-10 * CARTS :]
        return [str(op.value) for op in ops if (op.f, op.key, op.end) == ("add_item", key, "ok")]

    async def remove_field(self, key: str, item: str) -> None:
        """Remove `item` from the hash `key`."""
        op = await self._begun("remove_item", key, value=item)
        await self._changed_cart(op, self._space.as_json().hash(self._prefix + key).discard(item))

    async def clear_hash(self, key: str, item: str) -> Op:
        """Clear the hash `key`, and return the operation that records the removal of `item`, which
        must be its only item.
        """
        op = await self._begun("remove_item", key, value=item)
        await self._changed_cart(op, self._space.as_json().hash(self._prefix + key).delete())
        return op

    async def _updated(self, op: Op, change: Callable[[Any], Any]) -> set[str]:
        call = self._space.as_json().update(self._prefix + op.key, change, merge=merge_sets, r=0)
        return members_of(await self._changed_cart(op, call))

    async def _changed_cart(self, op: Op, call: Awaitable[Any]) -> Any:
        """Record the outcome of a call. Return its result, or None after a failure."""
        result = None
        try:
            result = await call
        except KVError as error:
            self._recorder.failed(op, error)
        else:
            self._recorder.ok(op)
        self._tally.add(op)
        return result

    def _new_token(self) -> str:
        self.count += 1
        return f"{self.number}.{self.count}"

    def _options(self, op: Op) -> dict[str, Any]:
        """Return the keyword arguments of a conditional write. Half of the writes are exclusive,
        because the nodes then take a different path.
        """
        assert op.condition is not None
        expected = op.expected.encode() if isinstance(op.expected, str) else op.expected
        is_exclusive = self.chance.random() < 0.5
        return {op.condition: True if expected is None else expected, "exclusive": is_exclusive}

    async def _written_conditionally(self, op: Op, write: Awaitable[int]) -> Op:
        """Record the result of a conditional write.

        Half of the uncertain writes are resolved once, as part of the same operation. The others
        stay uncertain, so that the history tests both cases.
        """
        resolves = self.chance.random() < 0.5
        try:
            try:
                result = await write
            except Uncertain as error:
                if not resolves:
                    raise
                result = await error.resolve()
        except ConditionFailed as error:
            found = None if error.value is None else error.value.decode()
            self._recorder.condition_failed(op, error.version, found)
        except KVError as error:
            self._recorder.failed(op, error)
        else:
            if op.f == "next_number":
                self._recorder.ok(op, [str(result)])
            else:
                self._recorder.ok(op, version=result)
        self._tally.add(op)
        return op

    async def _begun(self, f: str, key: str, **request: Any) -> Op:
        await self._pace.turn()
        return self._recorder.invoke(self.number, f, key, keyspace=self.keyspace, **request)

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


async def _step_cas(worker: Worker) -> None:
    """Take a number from a sequence, or update a register with or without reading it first."""
    chance = worker.chance
    slot = chance.randrange(HOT_KEYS)
    name = f"{slot}.{(worker.recorded // OPERATIONS_PER_NEW_KEY + slot) // HOT_KEYS}"
    what = chance.random()
    if slot < SEQUENCE_KEYS:
        await (worker.next_number if what < 0.8 else worker.get_latest)(f"seq{name}")
    elif what < 0.1:
        await worker.put_if(f"cas{name}", "absent")
    elif what < 0.2:
        await chance.choice((worker.put_if, worker.delete_if))(f"cas{name}", "present")
    else:
        last = await worker.get_latest(f"cas{name}")
        for _ in range(chance.randint(1, 3)):
            if last.is_answered:
                last = await _write_if_unchanged(worker, last)


async def _write_if_unchanged(worker: Worker, last: Op) -> Op:
    """Write a key on the condition that it is still as the operation `last` left or found it."""
    has_written = last.is_write and last.end == "ok"
    value = last.value if has_written else next(iter(last.values), None)
    if not last.version or (has_written and value is None):
        return await worker.put_if(last.key, "absent")
    write = worker.put_if if worker.chance.random() < 0.75 else worker.delete_if
    if value is None or worker.chance.random() < 0.5:
        return await write(last.key, "version", last.version)
    return await write(last.key, "equals", value)


def _any_cart(worker: Worker) -> str:
    return f"cart{worker.chance.randrange(CARTS)}.{worker.recorded // OPERATIONS_PER_CARTS}"


async def _step_cart(worker: Worker) -> None:
    """Add an item to a shared cart, and sometimes remove any of its items or read it."""
    key = _any_cart(worker)
    items, what = await worker.add_item(key), worker.chance.random()
    if items and what < 0.6:
        await worker.remove_item(key, worker.chance.choice(sorted(items)))
    elif what > 0.9:
        await worker.get_cart(key)


async def _step_hash_cart(worker: Worker) -> None:
    """Add an item to a shared hash, and sometimes remove any worker's item or read the hash.

    Only acknowledged items are removed. During a network partition, the retry of an addition can
    miss the removal, and then counts as a later write.
    """
    key = _HASH_CART + _any_cart(worker)
    await worker.add_field(key)
    items, what = worker.recently_added(key), worker.chance.random()
    if items and what < 0.6:
        await worker.remove_field(key, worker.chance.choice(items))
    elif what > 0.8:
        await worker.get_cart(key)
    elif what > 0.6:
        await _check_out(worker)


async def _check_out(worker: Worker) -> None:
    """Fill a new hash, clear it, and add another item, which a late `clear` would remove."""
    key = f"{_HASH_CART}own{worker.number}.{worker.count}"
    first = await worker.add_field(key)
    if first.end == "ok" and (await worker.clear_hash(key, str(first.value))).end == "ok":
        await worker.add_field(key)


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
        Workload("cas", _step_cas),
        Workload("cart", _step_cart),
        Workload("hash-cart", _step_hash_cart),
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
        key_prefix: Text that precedes each key in the cluster, but not in the history. The checks
            assume that all keys are absent at first, so each run on a cluster needs a new prefix.
    """

    workloads: tuple[str, ...] = ("mixed",)
    seconds: float = 30.0
    rate: float = 500.0
    workers: int = 32
    clients: int = 2
    seed: int = 0
    timeout_s: float = 5.0
    is_strict: bool = False
    key_prefix: str = ""

    def keyspace_of(self, workload: Workload) -> str:
        """Return the keyspace that `workload` uses under this load."""
        if workload.keeps_siblings:
            return STRICT_KEPT if self.is_strict else KEPT
        return STRICT if self.is_strict else DEFAULT
