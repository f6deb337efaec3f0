"""Generates the sequence of operations, keys and values for one process in one run.

Workloads a to f are YCSB's core workloads (Cooper et al., SoCC 2010), except that a record is a
single value, which an update replaces as a whole. Workload e scans the posts of a thread, which are
stored in order in a collection.

Invariants:
- The same job yields the same operations in the same order, provided that inserts are acknowledged
  in the same order.
- Every key that is read was either loaded before, or inserted and acknowledged.
"""

from __future__ import annotations

import dataclasses
import itertools
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Literal, NamedTuple, TypeAlias

from kvnode.bench import keys
from kvnode.bench.keys import Distribution, Draw

Kind: TypeAlias = Literal["read", "update", "insert", "modify", "many", "update-many", "scan"]
"""The kinds of operation.

"modify" is a read-modify-write. "many" and "update-many" read and write a batch of keys in one
call. "scan" reads consecutive keys of a collection.
"""

SCAN_MAX = 100
"""The maximum number of keys in a scan, as in YCSB. Scan lengths are uniform from 1 to this."""
RANGE = 50
THREAD = 1_000
"""The number of keys per collection in workload e."""
ALL = 1 << 62
DEFAULT_KEYS = 10_000
DEFAULT_LOADED_BYTES = 64 << 20
"""The default limit on loaded data. Large values get fewer keys, to keep the load phase short."""
_READS_KEPT = 1 << 16
_POOL_BYTES = 4 << 20
_POOL_LEAST, _POOL_MOST = 16, 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A mix of operations."""

    shares: Mapping[Kind, float]
    """The share of each kind of operation. A workload has one or two kinds."""
    draw: Distribution
    about: str
    batch: int = 0
    """The number of keys per batch or scan. With 0, scans have a random length."""
    thread: int = 0
    """The number of keys per collection, or 0 for plain keys."""


BATCH = 500
WORKLOADS: dict[str, Workload] = {
    "a": Workload(
        shares={"read": 0.5, "update": 0.5}, draw="zipfian", about="50% reads, 50% updates"
    ),
    "b": Workload(
        shares={"read": 0.95, "update": 0.05}, draw="zipfian", about="95% reads, 5% updates"
    ),
    "c": Workload(shares={"read": 1.0}, draw="zipfian", about="reads only"),
    "d": Workload(
        shares={"read": 0.95, "insert": 0.05}, draw="latest", about="reads of recent inserts"
    ),
    "e": Workload(
        shares={"scan": 0.95, "insert": 0.05},
        draw="zipfian",
        about="short range scans",
        thread=THREAD,
    ),
    "f": Workload(shares={"read": 0.5, "modify": 0.5}, draw="zipfian", about="read-modify-write"),
    "put": Workload(shares={"update": 1.0}, draw="uniform", about="writes only"),
    "get": Workload(shares={"read": 1.0}, draw="uniform", about="reads only"),
    "put-many": Workload(
        shares={"update-many": 1.0}, draw="uniform", about="500 writes per call", batch=BATCH
    ),
    "get-many": Workload(
        shares={"many": 1.0}, draw="uniform", about="500 reads per call", batch=BATCH
    ),
    "range": Workload(
        shares={"scan": 1.0}, draw="uniform", about="scans of 50 keys", batch=RANGE, thread=ALL
    ),
}
"""The workloads by name. a to f are YCSB's, and the others each measure one operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The parameters of a benchmark run or of its load phase, for all processes or for one of
    them.
    """

    workload: str
    draw: Distribution
    value_bytes: int
    keys: int
    seed: int
    in_flight: int
    """The number of callers. Each has at most one operation in flight."""
    rate: float | None = None
    """The fixed rate in operations per second, or None for a closed loop."""
    seconds: float = 0.0
    is_load: bool = False
    """Whether this is the load phase, which writes every key once and has no time limit."""
    tag: str = "0"
    """A tag that is included in every key that this run inserts. It must be unique among the runs
    on a cluster.
    """
    process: int = 0
    processes: int = 1

    def to_json(self) -> dict[str, Any]:
        """Return the job's fields as a JSON object."""
        return dataclasses.asdict(self)

    def part(self, process: int, processes: int) -> Job:
        """Return one process's share of this job."""
        callers = self.in_flight // processes + (process < self.in_flight % processes)
        rate = None if self.rate is None else self.rate / processes
        return dataclasses.replace(
            self, in_flight=callers, rate=rate, process=process, processes=processes
        )


class Step(NamedTuple):
    """One operation."""

    kind: Kind
    key: bytes
    value: bytes = b""
    more: Sequence[bytes] = ()
    """All keys of a batch or scan, including the first."""
    values: Sequence[bytes] = ()
    """The values of an `update-many` batch."""
    collection: bytes = b""
    """The collection that contains the keys, or empty for plain keys."""


def default_keys(value_bytes: int) -> int:
    """Return the default number of keys to load for a value size."""
    return max(1, min(DEFAULT_KEYS, DEFAULT_LOADED_BYTES // max(1, value_bytes)))


def key_at(number: int, value_bytes: int) -> bytes:
    """Return the loaded key with this number. Each value size has its own set of keys."""
    return b"bench:%d:%010d" % (value_bytes, number)


def thread_of(number: int, value_bytes: int, thread: int) -> bytes:
    """Return a key's collection, given `thread` keys per collection. Empty if `thread` is 0."""
    return b"bench:%d:thread:%d" % (value_bytes, number // thread) if thread else b""


def populations(jobs: Iterable[Job]) -> list[Job]:
    """Return one job for each distinct set of keys that the jobs need loaded."""
    found: dict[tuple[int, int], Job] = {}
    for job in jobs:
        found.setdefault((job.value_bytes, WORKLOADS[job.workload].thread), job)
    return [*found.values()]


def values(value_bytes: int, rng: Random) -> tuple[bytes, ...]:
    """Return a pool of random values, large enough that compression finds no repeats nearby."""
    count = max(_POOL_LEAST, min(_POOL_MOST, _POOL_BYTES // max(1, value_bytes)))
    return tuple(rng.randbytes(value_bytes) for _ in range(count))


class Work:
    """Generates the operations of one process."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._rng = Random(f"{job.seed}/{job.process}/{job.processes}")
        self._pool = values(job.value_bytes, Random(job.seed))
        self._inserted = array("q")
        """The sequence numbers of the keys that this process has inserted, in order of
        acknowledgement.
        """

    def steps(self) -> Iterator[Step]:
        """Yield operations endlessly, or one insert per key in the load phase."""
        return self._loading() if self._job.is_load else self._running()

    def acknowledged(self, step: Step) -> None:
        """Record that an insert was acknowledged, so that its key may be read from now on."""
        self._inserted.append(int(step.key.rpartition(b":")[2]))

    def _loading(self) -> Iterator[Step]:
        job, pool = self._job, self._pool
        for number in range(job.process, job.keys, job.processes):
            value, thread = pool[number % len(pool)], self._thread_of(number)
            yield Step("insert", key_at(number, job.value_bytes), value, collection=thread)

    def _running(self) -> Iterator[Step]:
        workload = WORKLOADS[self._job.workload]
        (usual, share), *others = workload.shares.items()
        batch = workload.batch
        other = others[0][0] if others else usual
        reads, key = self._precomputed_reads(), self._key
        draw, next_random = self._draw(), self._rng.random
        values = itertools.cycle(self._pool)
        inserts = itertools.count()
        while True:
            kind = usual if next_random() < share else other
            if kind == "read":
                drawn = draw()
                yield reads[drawn] if reads else Step("read", key(drawn))
            elif kind == "insert":
                thread = self._thread_of(draw()) if workload.thread else b""
                key_made = self._inserted_key(next(inserts), is_last=bool(thread))
                yield Step(kind, key_made, next(values), collection=thread)
            elif kind == "scan":
                yield self._scan(draw(), batch or 1 + int(next_random() * SCAN_MAX))
            elif kind == "many":
                yield self._many(draw(), batch)
            elif kind == "update-many":
                named = self._many(draw(), batch)
                taken = tuple(itertools.islice(values, batch))
                yield named._replace(kind=kind, values=taken)
            else:
                drawn = draw()
                yield Step(kind, reads[drawn].key if reads else key(drawn), next(values))

    def _precomputed_reads(self) -> Sequence[Step]:
        """Precompute a read for each key, if the set of keys is fixed and small enough."""
        job = self._job
        if job.draw == "latest" or job.keys > _READS_KEPT:
            return ()
        return [Step("read", key_at(number, job.value_bytes)) for number in range(job.keys)]

    def _draw(self) -> Draw:
        job = self._job
        if job.draw == "uniform":
            return keys.uniform(job.keys, self._rng)
        return (keys.scrambled if job.draw == "zipfian" else keys.zipfian)(job.keys, self._rng)

    def _key(self, number: int) -> bytes:
        """Return the key for a randomly drawn number. With the `latest` distribution, 0 is the most
        recently inserted key.
        """
        job = self._job
        if job.draw != "latest":
            return key_at(number, job.value_bytes)
        if number < len(self._inserted):
            return self._inserted_key(self._inserted[-1 - number])
        return key_at(job.keys - 1 - (number - len(self._inserted)), job.value_bytes)

    def _inserted_key(self, number: int, *, is_last: bool = False) -> bytes:
        """Return the key for an insert. With `is_last` it sorts after all loaded keys."""
        job = self._job
        name = f"bench:{job.value_bytes}:{'~' * is_last}{job.tag}:{job.process}:{number}"
        return name.encode()

    def _thread_of(self, number: int) -> bytes:
        job = self._job
        return thread_of(number, job.value_bytes, WORKLOADS[job.workload].thread)

    def _scan(self, first: int, length: int) -> Step:
        """Return a scan of loaded keys that stops at the end of their collection."""
        job = self._job
        thread = WORKLOADS[job.workload].thread
        end = min(first + length, (first // thread + 1) * thread, job.keys)
        wanted = [key_at(number, job.value_bytes) for number in range(first, end)]
        return Step("scan", wanted[0], more=wanted, collection=self._thread_of(first))

    def _many(self, first: int, length: int) -> Step:
        job = self._job
        wanted = [key_at((first + i) % job.keys, job.value_bytes) for i in range(length)]
        return Step("many", wanted[0], more=wanted)
