"""Measures compare-and-set on one key, on kvnode and on other stores.

The callers share one client in this process, and each increments the same counter in a closed loop.
A caller whose condition fails tries again at once, with the value that the failure returned.

Invariants:
- The rate counts only successful updates, and only those that ended within the run's duration.
- An update's latency includes its read and all its attempts. Updates that are in flight at the end
  are finished and timed, so a caller that never won during the run shows in the worst latency.
  Updates that cannot finish soon after the end are counted as errors.
- After each run, the counter must account for every successful update.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar, cast

import kvclient
from bench import usage
from bench.driver import in_turn
from bench.peers.adapter import Versioned
from bench.target import BenchError, Target
from kvnode.bench.histogram import Histogram
from kvnode.bench.store import OURS, TIMEOUT_S, named

T = TypeVar("T")
FORMAT = 2
SYSTEMS = ("kvnode", "etcd", "cassandra")
CAS, READ_AND_CAS, NEXT_NUMBER = "CAS", "read + CAS", "next_number"
_HEAD = (
    *("callers", "update", "store", "updates/s", "attempts/update"),
    *("p50 ms", "p99 ms", "worst ms", "errors", "other CPU"),
)
UNFINISHED = "unfinished"
DRAIN_S = 15.0
"""For how long after the end of a run an update may still make further attempts."""
_QUANTILES = (0.5, 0.99, 1.0)


class Registers(Protocol):
    """A connected client of a store that has compare-and-set."""

    @property
    def failures(self) -> tuple[type[Exception], ...]:
        """The exceptions after which a write may or may not have been applied."""

    async def create(self, key: bytes, value: bytes) -> None:
        """Set a key that does not exist yet."""

    async def read(self, key: bytes) -> Versioned:
        """Return the state of an existing key, for use in `swap`."""

    async def swap(self, key: bytes, expected: Versioned, value: bytes) -> tuple[bool, Versioned]:
        """Set a key if it is in the expected state. Return whether it was, and its new state."""

    async def close(self) -> None:
        """Disconnect."""


class KvnodeRegisters:
    """The adapter for kvnode. It does not pass `exclusive`, so each write takes two round trips."""

    failures: tuple[type[Exception], ...] = (kvclient.KVError,)

    def __init__(self, db: kvclient.AsyncClient) -> None:
        """Wrap a connected client."""
        self._db = db
        self.next_number = db.next_number

    async def create(self, key: bytes, value: bytes) -> None:
        """Set a key that does not exist yet."""
        await self._db.put_if(key, value, absent=True)

    async def read(self, key: bytes) -> Versioned:
        """Return a key's value and version, linearizably."""
        latest = await self._db.get_latest(key)
        if latest is None:
            raise BenchError(f"kvnode has lost the key {key!r}")
        return Versioned(latest.value, latest.version)

    async def swap(self, key: bytes, expected: Versioned, value: bytes) -> tuple[bool, Versioned]:
        """Set a key if its version is unchanged."""
        try:
            version = await self._db.put_if(key, value, version=expected.version)
        except kvclient.ConditionFailed as failed:
            if failed.value is None:  # The client has retried, and the receipt has no value.
                return False, await self.read(key)
            return False, Versioned(failed.value, failed.version)
        return True, Versioned(value, version)

    async def close(self) -> None:
        """Disconnect."""
        await self._db.close()


@dataclass(slots=True)
class Run:
    """The callers of one run, and their results."""

    store: Registers
    key: bytes
    method: str
    latency_ns: Histogram = field(default_factory=Histogram)
    timely: int = 0
    """The number of successful updates that ended within the run's duration."""
    attempts: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    """The attempts that raised an error, such as a timeout, by the error's type. Updates that were
    given up are counted under UNFINISHED.
    """

    async def run(self, callers: int, seconds: float) -> None:
        """Create the counter, update it for `seconds`, and check its final value.

        Raises:
            BenchError: The counter does not match the updates, or the store keeps failing.
        """
        await self._retried(lambda: self.store.create(self.key, b"0"))
        first = await self._retried(lambda: self.store.read(self.key))
        end_ns = time.perf_counter_ns() + round(seconds * 1e9)
        await asyncio.gather(*(self._call(first, end_ns) for _ in range(callers)))
        # A plain read can miss a write whose outcome is unknown, but never a successful one.
        last = await self._retried(lambda: self.store.read(self.key))
        counted, updates = int(last.value), self.latency_ns.total
        if not updates <= counted <= updates + self.errors.total():
            raise BenchError(
                f"the counter is {counted:,} after {updates:,} successful updates and "
                f"{self.errors.total():,} errors"
            )

    async def _retried(self, request: Callable[[], Awaitable[T]]) -> T:
        """Send a request that is not measured, and repeat it for a while if it fails."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return await request()
            except self.store.failures as error:
                if time.monotonic() > deadline:
                    raise BenchError(f"the store keeps failing: {error!r}") from error

    async def _call(self, known: Versioned | None, end_ns: int) -> None:
        """Increment the counter again and again, each time with as many attempts as it takes."""
        ended_ns = 0
        while ended_ns < end_ns:
            began_ns = time.perf_counter_ns()
            is_done, known = await self._attempt(known if self.method == CAS else None)
            while not is_done:
                if time.perf_counter_ns() > end_ns + DRAIN_S * 1e9:
                    self.errors[UNFINISHED] += 1
                    return
                is_done, known = await self._attempt(known)
            ended_ns = time.perf_counter_ns()
            self.latency_ns.record(ended_ns - began_ns)
            self.timely += ended_ns <= end_ns

    async def _attempt(self, known: Versioned | None) -> tuple[bool, Versioned | None]:
        """Try to increment the counter. Return whether that succeeded, and its state if known."""
        self.attempts += 1
        try:
            if self.method == NEXT_NUMBER:
                await cast("KvnodeRegisters", self.store).next_number(self.key)
                return True, None
            known = known or await self.store.read(self.key)
            return await self.store.swap(self.key, known, b"%d" % (int(known.value) + 1))
        except self.store.failures as error:
            self.errors[type(error).__name__] += 1
            return False, None


async def connect(target: Target) -> Registers:
    """Connect to one of SYSTEMS."""
    if target.adapter != OURS:
        return cast("Registers", await named(target.adapter)(target.where, target.options))
    return KvnodeRegisters(await kvclient.AsyncClient(target.where, timeout=TIMEOUT_S).__aenter__())


async def measure(
    targets: Sequence[Target],
    *,
    callers: Sequence[int],
    seconds: float,
    warm_s: float,
    rounds: int,
    report: Callable[[str], None],
) -> list[dict[str, Any]]:
    """Run every method with each number of callers on each store, and return a row for each run.

    Raises:
        BenchError: A counter does not match its updates, or a store keeps failing.
    """
    keys = (b"cas:%d" % number for number in itertools.count())
    pids = {f"{one.name} {name}": pid for one in targets for name, pid in one.pids.items()}
    rows = []
    async with AsyncExitStack() as stack:
        stores = {}
        for target in targets:
            store = stores[target.name] = await connect(target)
            stack.push_async_callback(store.close)
            # The warm-up is uncontended, which gives a JVM the most operations to compile from.
            if warm_up_s := warm_s and max(warm_s, target.settle_s):
                await Run(store, next(keys), READ_AND_CAS).run(1, warm_up_s)
        methods = (CAS, READ_AND_CAS, NEXT_NUMBER)
        for number, count, method in itertools.product(range(rounds), callers, methods):
            for name, store in in_turn([*stores.items()], number):
                if method != NEXT_NUMBER or isinstance(store, KvnodeRegisters):
                    row = await _measured(Run(store, next(keys), method), count, seconds, pids)
                    rows.append({"system": name, "round": number, **row})
                    report(f"round {number + 1}  " + "  ".join(_cells([rows[-1]])))
    return rows


async def _measured(
    run: Run, callers: int, seconds: float, pids: Mapping[str, int]
) -> dict[str, Any]:
    before, client_s, began_s = usage.read(pids), time.process_time(), time.monotonic()
    await run.run(callers, seconds)
    used = usage.read(pids).since(before)
    others_s = used.machine - sum(used.processes.values()) - (time.process_time() - client_s)
    return {
        "method": run.method,
        "callers": callers,
        "updates_per_s": run.timely / seconds,
        "attempts": run.attempts,
        "errors": dict(run.errors),
        "latency_ns": run.latency_ns.to_json(),
        "others_cpus": max(0.0, others_s) / (time.monotonic() - began_s),
    }


def document(
    *,
    machine: Mapping[str, Any],
    settings: Mapping[str, Any],
    notes: Mapping[str, Sequence[str]],
    runs: Sequence[Mapping[str, Any]],
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    head = {"format": FORMAT, "kind": "cas", "machine": machine, "settings": settings}
    return {**head, "notes": notes, "runs": [*runs]}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    rounds: dict[tuple[int, str, str], list[Mapping[str, Any]]] = {}
    for run in kept["runs"]:
        rounds.setdefault((run["callers"], run["method"], run["system"]), []).append(run)
    return [list(_HEAD), *map(_cells, rounds.values())]


def _cells(rounds: Sequence[Mapping[str, Any]]) -> list[str]:
    """Format the medians over the rounds of one kind of run, and their attempts and errors."""
    median, first = statistics.median, rounds[0]
    latencies = [Histogram.from_json(run["latency_ns"]) for run in rounds]
    attempts = sum(run["attempts"] for run in rounds)
    updates = sum(one.total for one in latencies)
    return [
        *(str(first["callers"]), first["method"], first["system"]),
        f"{median(run['updates_per_s'] for run in rounds):,.0f}",
        f"{attempts / updates:.1f}" if updates else "-",
        *(_median_ms(latencies, share) for share in _QUANTILES),
        f"{sum(sum(run['errors'].values()) for run in rounds):,}",
        f"{median(run['others_cpus'] for run in rounds):.2f}",
    ]


def _median_ms(latencies: Sequence[Histogram], share: float) -> str:
    """Format the median of the rounds' quantiles, or return a dash if no update succeeded."""
    quantiles = [one.quantile(share) for one in latencies if one.total]
    return f"{statistics.median(quantiles) / 1e6:,.2f}" if quantiles else "-"
