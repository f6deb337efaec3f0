"""Runs a shop's requests on kvnode and on Redis with Sentinel, healthy and while a node fails.

A request renews a session, reads the cart, adds an item, and pushes a job. The callers are either
tasks that share an asynchronous client, or processes with a blocking client each. Both run the same
coroutines, which never suspend with a blocking client.

Invariants:
- Every item and job is unique, so reading them after the run shows which were lost or doubled.
- Only the libraries retry, and both have the same time for an operation.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import signal
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from threading import Barrier
from typing import Any, Protocol, TypeAlias

import redis
import uvloop
from redis import RedisError
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel, SentinelManagedConnection
from redis.backoff import ConstantBackoff, NoBackoff

from bench.redis_clients import stores
from bench.redis_clients.scenario import FAULTS, HOST, Store
from bench.report import out_of
from bench.target import BenchError
from kvclient import AsyncClient, Client, KVError
from kvnode.bench import summary
from kvnode.bench.histogram import Histogram
from kvnode.bench.store import TIMEOUT_S

_QUEUE = "jobs"
_VALUE = b"v" * 100
_CART_ITEMS = 5
_SESSION_S = 3600
_SOCKET_TIMEOUT_S = 1.0
_SOCKET_OPTIONS = {"socket_timeout": _SOCKET_TIMEOUT_S, "socket_connect_timeout": _SOCKET_TIMEOUT_S}
_RETRY_PAUSE_S = 0.1
_START_TIMEOUT_S = 60.0
_PAGE_JOBS = 1_000
_ERRORS_SHOWN = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of each run."""

    callers: int
    processes: int
    """The number of callers in the runs with blocking clients."""
    seconds: float
    timeout_s: float
    """The time for one operation, including its retries."""
    down_after_ms: int


class Shop(Protocol):
    """The shop's operations on one store."""

    async def log_in(self, session: str) -> None:
        """Create a session."""

    async def renew(self, session: str) -> bool:
        """Renew a session's TTL, and return whether the session exists."""

    async def read_cart(self, cart: str) -> set[bytes]:
        """Read a cart with its values, and return its items."""

    async def add_item(self, cart: str, item: bytes) -> None:
        """Put an item in a cart."""

    async def push(self, job: bytes) -> None:
        """Append a job to the queue."""

    async def jobs(self, start: int, count: int) -> list[bytes]:
        """Read a part of the queue."""


Connect: TypeAlias = Callable[[], AbstractContextManager[Shop]]
"""Connects a blocking client. It must be picklable."""


async def _resolved(result: Any) -> Any:
    """Return the result of a call of either kind of client."""
    return await result if inspect.isawaitable(result) else result


class _KvnodeShop:
    def __init__(self, db: AsyncClient | Client) -> None:
        self._db = db

    async def log_in(self, session: str) -> None:
        await _resolved(self._db.put(session, _VALUE, ttl=_SESSION_S))

    async def renew(self, session: str) -> bool:
        return bool(await _resolved(self._db.touch(session, ttl=_SESSION_S)))

    async def read_cart(self, cart: str) -> set[bytes]:
        if isinstance(self._db, Client):
            return {item for item, _ in self._db.hash(cart).items()}
        return {item async for item, _ in self._db.hash(cart).items()}

    async def add_item(self, cart: str, item: bytes) -> None:
        await _resolved(self._db.hash(cart).put(item, _VALUE))

    async def push(self, job: bytes) -> None:
        await _resolved(self._db.list(_QUEUE).append(job))

    async def jobs(self, start: int, count: int) -> list[bytes]:
        return list(await _resolved(self._db.list(_QUEUE).range(start, start + count)))


class _RedisShop:
    def __init__(self, db: Any) -> None:
        self._db = db

    async def log_in(self, session: str) -> None:
        await self._write("SET", session, _VALUE, "EX", _SESSION_S)

    async def renew(self, session: str) -> bool:
        return bool(await self._write("EXPIRE", session, _SESSION_S))

    async def read_cart(self, cart: str) -> set[bytes]:
        return set(await _resolved(self._db.hgetall(cart)))

    async def add_item(self, cart: str, item: bytes) -> None:
        await self._write("HSET", cart, item, _VALUE)

    async def push(self, job: bytes) -> None:
        await self._write("RPUSH", _QUEUE, job)

    async def jobs(self, start: int, count: int) -> list[bytes]:
        return list(await _resolved(self._db.lrange(_QUEUE, start, start + count - 1)))

    async def _write(self, *command: object) -> Any:
        # WAIT covers only the writes of its own connection, and a pipeline uses one connection.
        # Without a timeout of its own, it responds only once a replica has the write.
        pipeline = self._db.pipeline(transaction=False)
        result, _ = await _resolved(pipeline.execute_command(*command).wait(1, 0).execute())
        return result


class _FailoverConnection(SentinelManagedConnection):  # type: ignore[misc,unused-ignore]
    """A connection whose retries find the new primary. redis-py's own go to the old address."""

    async def send_packed_command(self, command: Any, check_health: bool = True) -> None:
        await self.connect()  # type: ignore[no-untyped-call,unused-ignore]
        await super().send_packed_command(command, check_health)


def _seeds(ports: Sequence[int]) -> str:
    return ",".join(f"{HOST}:{port}" for port in ports)


@asynccontextmanager
async def _kvnode_shop(store: Store) -> AsyncIterator[Shop]:
    async with AsyncClient(_seeds(store.ports), timeout=TIMEOUT_S) as db:
        yield _KvnodeShop(db)


@asynccontextmanager
async def _redis_shop(store: Store) -> AsyncIterator[Shop]:
    sentinel: Any = Sentinel(  # type: ignore[no-untyped-call,unused-ignore]
        [(HOST, port) for port in store.ports],
        # A sentinel that does not respond is not retried, so the next one is tried at once.
        sentinel_kwargs={**_SOCKET_OPTIONS, "retry": Retry(NoBackoff(), 0)},
    )
    retry = Retry(ConstantBackoff(_RETRY_PAUSE_S), int(TIMEOUT_S / _RETRY_PAUSE_S))
    try:
        async with sentinel.master_for(
            stores.SERVICE, connection_class=_FailoverConnection, retry=retry, **_SOCKET_OPTIONS
        ) as db:
            yield _RedisShop(db)
    finally:
        for each in sentinel.sentinels:
            await each.aclose()


@contextmanager
def _blocking_kvnode_shop(ports: Sequence[int], timeout_s: float) -> Iterator[Shop]:
    with Client(_seeds(ports), timeout=timeout_s) as db:
        yield _KvnodeShop(db)


@contextmanager
def _blocking_redis_shop(ports: Sequence[int], timeout_s: float) -> Iterator[Shop]:
    sentinel: Any = redis.Sentinel(  # type: ignore[no-untyped-call,unused-ignore]
        [(HOST, port) for port in ports], sentinel_kwargs=_SOCKET_OPTIONS
    )
    with sentinel, sentinel.master_for(stores.SERVICE, socket_timeout=timeout_s) as db:
        yield _RedisShop(db)


@dataclass(slots=True)
class _Ledger:
    """The acknowledged writes, the errors and the latencies of one run."""

    carts: defaultdict[str, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    jobs: set[bytes] = field(default_factory=set)
    sessions: set[str] = field(default_factory=set)
    lost_sessions: set[str] = field(default_factory=set)
    errors: Counter[str] = field(default_factory=Counter)
    requests: int = 0
    pushes: int = 0
    """The pushes that began, including those that failed."""
    latencies: Histogram = field(default_factory=Histogram)
    elapsed_s: float = 0.0

    def merge(self, other: _Ledger) -> None:
        """Add the ledger of other customers, who ran concurrently."""
        self.carts.update(other.carts)
        self.jobs |= other.jobs
        self.sessions |= other.sessions
        self.lost_sessions |= other.lost_sessions
        self.errors += other.errors
        self.requests += other.requests
        self.pushes += other.pushes
        self.latencies.merge(other.latencies)
        self.elapsed_s = max(self.elapsed_s, other.elapsed_s)


async def _call(
    shop: Shop, customer: int, ledger: _Ledger, end: float, timeout_s: float | None = None
) -> None:
    """Repeat a customer's request until `end`. A timeout needs an event loop."""

    async def in_time(operation: Awaitable[Any]) -> Any:
        if timeout_s is None:
            return await operation
        async with asyncio.timeout(timeout_s):
            return await operation

    session = f"session:{customer}"
    ledger.sessions.add(session)
    for number in itertools.count():
        if time.monotonic() >= end:
            return
        cart, name = f"cart:{customer}:{number // _CART_ITEMS}", f"{customer}:{number}".encode()
        began = time.perf_counter_ns()
        ledger.requests += 1
        try:
            if not await in_time(shop.renew(session)):
                ledger.lost_sessions.add(session)
            await in_time(shop.read_cart(cart))
            await in_time(shop.add_item(cart, name))
            ledger.carts[cart].add(name)
            ledger.pushes += 1
            await in_time(shop.push(name))
            ledger.jobs.add(name)
        except (KVError, RedisError, TimeoutError) as error:
            ledger.errors[f"{type(error).__name__}: {error}"] += 1
        else:
            ledger.latencies.record(time.perf_counter_ns() - began)


def _complete(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, without an event loop."""
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("a call of a blocking client was suspended")


def _call_blocking(connect: Connect, customer: int, seconds: float, ready: Barrier) -> _Ledger:
    """Run one customer's requests in this process, once all processes have logged in."""
    ledger = _Ledger()
    with connect() as shop:
        _complete(shop.log_in(f"session:{customer}"))
        ready.wait(_START_TIMEOUT_S)
        began = time.monotonic()
        _complete(_call(shop, customer, ledger, began + seconds))
        ledger.elapsed_s = time.monotonic() - began
    return ledger


async def _audit(shop: Shop, ledger: _Ledger, readers: int) -> dict[str, str]:
    """Read all carts and the queue, and count the lost and the doubled operations."""

    async def lost_items(carts: Sequence[str]) -> int:
        return sum([len(ledger.carts[cart] - await shop.read_cart(cart)) for cart in carts])

    carts = [*ledger.carts]
    lost = await asyncio.gather(*(lost_items(carts[first::readers]) for first in range(readers)))
    queue: list[bytes] = []
    while page := await shop.jobs(len(queue), _PAGE_JOBS):
        queue += page
    lost_jobs = len(ledger.jobs.difference(queue))
    writes = sum(map(len, ledger.carts.values())) + len(ledger.jobs) + len(ledger.sessions)
    return {
        "lost": out_of(sum(lost) + lost_jobs + len(ledger.lost_sessions), writes),
        "doubled": out_of(len(queue) - len(set(queue)), len(set(queue))),
    }


async def run(
    connected: AbstractAsyncContextManager[Shop],
    plan: Plan,
    fail: Callable[[], None],
    report: Callable[[str], None],
) -> dict[str, Any]:
    """Run the requests, call `fail` after a third of the time, and return the figures."""

    async def fail_later() -> None:
        await asyncio.sleep(plan.seconds / 3)
        await asyncio.to_thread(fail)

    ledger, customers = _Ledger(), range(plan.callers)
    async with connected as shop:
        await asyncio.gather(*(shop.log_in(f"session:{customer}") for customer in customers))
        began = time.monotonic()
        end = began + plan.seconds
        callers = [_call(shop, each, ledger, end, plan.timeout_s) for each in customers]
        await asyncio.gather(fail_later(), *callers)
        ledger.elapsed_s = time.monotonic() - began
        return _figures(ledger, await _audit(shop, ledger, plan.callers), report)


async def run_blocking(
    connected: AbstractAsyncContextManager[Shop],
    connect: Connect,
    plan: Plan,
    report: Callable[[str], None],
) -> dict[str, Any]:
    """Run the requests in processes, audit them through `connected`, and return the figures."""
    ledger, context = _Ledger(), get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(plan.processes, context) as pool:
        ready = manager.Barrier(plan.processes)
        for caller in as_completed(
            pool.submit(_call_blocking, connect, customer, plan.seconds, ready)
            for customer in range(plan.processes)
        ):
            ledger.merge(caller.result())
    async with connected as shop:
        return _figures(ledger, await _audit(shop, ledger, plan.callers), report)


def _figures(
    ledger: _Ledger, audited: dict[str, str], report: Callable[[str], None]
) -> dict[str, Any]:
    for error, count in ledger.errors.most_common(_ERRORS_SHOWN):
        report(f"{count} times {error}")
    latency_ms = summary.latency_ms(ledger.latencies) if ledger.jobs else {}
    columns = {"p50 ms": "p50", "p99 ms": "p99", "slowest ms": "max"}
    return {
        "requests/s": round(len(ledger.jobs) / ledger.elapsed_s),
        **{
            title: round(latency_ms[name], 1) if latency_ms else None
            for title, name in columns.items()
        },
        "failed": out_of(ledger.errors.total(), ledger.requests),
        "failed pushes": out_of(ledger.pushes - len(ledger.jobs), ledger.pushes),
        **audited,
    }


def measure(
    plan: Plan, names: Sequence[str], faults: Sequence[str], report: Callable[[str], None]
) -> Iterator[dict[str, Any]]:
    """Yield a row for each fault and each of the named stores, which starts afresh every time.

    If the faults include "none", a row for each store with blocking clients follows.

    Raises:
        BenchError: Redis did not start, or failed before or after the requests.
        KitError: kvnode did not start.
        KVError: kvnode failed before or after the requests.
    """
    runs = [(fault, False) for fault in faults]
    if "none" in faults:
        runs.append(("none", True))
    for (fault, is_blocking), name in itertools.product(runs, names):
        with ExitStack() as stack:
            store: Store
            if name == "kvnode":
                store = nodes = stack.enter_context(stores.kvnode())
                victim, connected = nodes.first_replica(_QUEUE), _kvnode_shop(store)
                connect = partial(_blocking_kvnode_shop, store.ports, plan.timeout_s)
            else:
                store = stack.enter_context(stores.redis_sentinel(plan.down_after_ms))
                victim, connected = store.choose_victim(0), _redis_shop(store)
                connect = partial(_blocking_redis_shop, store.ports, plan.timeout_s)
            if fault == "freeze":  # A frozen process would delay the cleanup.
                stack.callback(store.send, victim, signal.SIGKILL)
            fail = partial(store.send, victim, FAULTS[fault]) if fault in FAULTS else lambda: None
            try:
                if is_blocking:
                    figures = uvloop.run(run_blocking(connected, connect, plan, report))
                else:
                    figures = uvloop.run(run(connected, plan, fail, report))
            except RedisError as error:
                raise BenchError(f"Redis failed before or after the requests: {error}") from error
        callers = f"{plan.processes} processes" if is_blocking else f"{plan.callers} tasks"
        yield {"store": name, "fault": fault, "callers": callers, **figures}
