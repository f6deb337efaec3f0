"""Measures how nodes return the disk space of data that has left, and what that costs.

Sizes are those of the files in the nodes' stores, including the write-ahead logs.
"""

from __future__ import annotations

import os
import shlex
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import kvclient
from bench import usage
from bench.target import BenchError
from kvclient.testing import Cluster

Row = dict[str, Any]
_MB = 1_000_000
_LARGE_BYTES, _SMALL_PER_MB = 500_000, 60
_PROBE_GAP_S = 0.02
_MOST, _LEFT = 0.6, 1 / 8
"""The space has returned once this share of it has, and no more than the other share of a store is
reclaimable. A node that serves writes leaves that much to RocksDB.
"""
_WAIT_S = 600.0
_TIMEOUT_S = 60.0
_JOB_BYTES, _JOBS_AT_ONCE, _ROUNDS = 1_000, 500, 10
_QUEUE_LEFT_BYTES, _QUEUE_WAIT_S = 3 * _MB, 240.0


@contextmanager
def _cluster(nodes: int, parent: Path | None, **options: Any) -> Iterator[Cluster]:
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=parent) as folder,
        Cluster(nodes, directory=Path(folder) / "cluster", links=False, **options) as cluster,
    ):
        yield cluster


def _stored(cluster: Cluster, nodes: Sequence[str]) -> int:
    """Return the average size of the nodes' stores in bytes."""
    size = 0
    for node in nodes:
        for file in (cluster.node(node).folder / "store").iterdir():
            with suppress(FileNotFoundError):
                size += file.stat().st_size
    return size // len(nodes)


def _put(db: kvclient.Keyspace, keys: Sequence[str], value_bytes: int) -> None:
    chance, step = Random(0), max(1, min(1_000, 8 * _MB // value_bytes))
    values = [chance.randbytes(value_bytes) for _ in range(step)]
    for at in range(0, len(keys), step):
        db.put_many(dict(zip(keys[at : at + step], values, strict=False)), timeout=_TIMEOUT_S)


# ---- data that leaves ------------------------------------------------------------------------


def removals(megabytes: int, parent: Path | None) -> Iterator[Row]:
    """Drop a keyspace, add a node and delete all large values, each with `megabytes` per node."""
    count = megabytes * _MB // _LARGE_BYTES
    large = [f"large:{number}" for number in range(count * 4 // 3)]
    small = [f"small:{number}" for number in range(megabytes * _SMALL_PER_MB)]
    with _cluster(3, parent, newcomers=1) as cluster, cluster.client(timeout=_TIMEOUT_S) as db:
        watch = partial(_watch, cluster, cluster.ids, db, small)
        db.create_keyspace("old")
        _put(db, small, 100)
        _put(db, large[: count * 3 // 5], _LARGE_BYTES)
        _put(db.keyspace("old"), large[count * 3 // 5 : count], _LARGE_BYTES)
        yield watch("drop a keyspace", 0.4 * megabytes, lambda: db.drop_keyspace("old"))
        _put(db, large[count * 3 // 5 : count], _LARGE_BYTES)
        yield watch("add a node", 0.25 * megabytes, lambda: cluster.change("add n4", _WAIT_S))
        _put(db, large[count:], _LARGE_BYTES)
        yield watch("delete", megabytes, lambda: _delete(db, large))


def _delete(db: kvclient.Client, keys: Sequence[str]) -> None:
    for at in range(0, len(keys), 16):
        db.delete_many(keys[at : at + 16])


def _watch(
    cluster: Cluster,
    nodes: Sequence[str],
    db: kvclient.Client,
    small: Sequence[str],
    name: str,
    megabytes: float,
    remove: Callable[[], object],
) -> Row:
    """Remove `megabytes` from each node, and time small requests until the space has returned."""
    db.wait_converged(timeout=_WAIT_S)
    calm = [_probe(db, small, number) for number in range(300)]
    before = peak = size = _stored(cluster, nodes)
    # The write-ahead logs return too, but must not be taken for the removed data.
    goal = statistics.mean(cluster.metric(node, "kvnode_store_bytes") for node in nodes)
    goal -= _MOST * megabytes * _MB
    during, after, began, removed_at = list[float](), list[float](), time.monotonic(), 0.0
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(remove)
        while (
            not removed_at or size > goal or _reclaimable(cluster, nodes) > max(_MB, size * _LEFT)
        ):
            if time.monotonic() > began + 2 * _WAIT_S:
                raise BenchError(f"{name}: {size:,} of {before:,} bytes are still stored")
            if not removed_at and removal.done():
                removal.result()
                removed_at = time.monotonic()
            times = after if removed_at else during
            times += [_probe(db, small, len(times) + number) for number in range(10)]
            size = _stored(cluster, nodes)
            peak = max(peak, size)
    return {
        "removal": name,
        "MB before": before // _MB,
        "MB after": size // _MB,
        "extra MB": (peak - before) // _MB,
        "removal s": round(removed_at - began),
        "returned after s": round(time.monotonic() - removed_at),
        "p99 ms before": _p99_ms(calm),
        "p99 ms removing": _p99_ms(during),
        "p99 ms returning": _p99_ms(after),
    }


def _reclaimable(cluster: Cluster, nodes: Sequence[str]) -> float:
    return max(cluster.metric(node, "kvnode_store_reclaimable_bytes") for node in nodes)


def _probe(
    db: kvclient.Client, keys: Sequence[str], number: int, timeout_s: float = _TIMEOUT_S
) -> float:
    """Return the seconds that a get takes, or every other time a put."""
    time.sleep(_PROBE_GAP_S)
    key, began = keys[number % len(keys)], time.monotonic()
    if number % 2:
        db.put(key, bytes(100), timeout=timeout_s)
    else:
        db.get(key, timeout=timeout_s)
    return time.monotonic() - began


def _p99_ms(times: Sequence[float]) -> float:
    return round(1_000 * sorted(times)[len(times) * 99 // 100], 1) if times else 0.0


# ---- damage ----------------------------------------------------------------------------------


def damage(megabytes: int, parent: Path | None) -> Iterator[Row]:
    """Flip a bit in a large value of n1 while n3 is down, and then one in a table of n1."""
    large = [f"large:{number}" for number in range(megabytes * _MB // _LARGE_BYTES)]
    small = [f"small:{number}" for number in range(megabytes * _SMALL_PER_MB // 10)]
    with _cluster(3, parent) as cluster, cluster.client(timeout=_TIMEOUT_S) as db:
        _put(db, small, 100)
        _put(db, large, _LARGE_BYTES)
        for kind, down in (("blob", ["n3"]), ("table", [])):
            db.wait_converged(timeout=_WAIT_S)
            cluster.kill("n1", *down, signal=signal.SIGTERM)
            cluster.corrupt("n1", kind="blob" if kind == "blob" else "table")
            yield {"damaged": kind, "down": "".join(down) or "-"} | _repair(cluster, db, small)


def _repair(cluster: Cluster, db: kvclient.Client, small: Sequence[str]) -> Row:
    """Start n1 as after a read that has met the damage, and wait until it has caught up."""
    folder, began = cluster.node("n1").folder, time.monotonic()
    (folder / "rebuild").write_text("a read has failed\n")
    before = peak = _used(folder)
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(cluster.revive, "n1", timeout_s=_WAIT_S)
        while not wait([starting], 0.2).done:
            peak = max(peak, _used(folder))
        starting.result()
    start_s, unproven = time.monotonic() - began, cluster.metric("n1", "kvnode_partitions_unproven")
    times, failed = [], 0
    for number in range(300):
        try:
            times.append(_probe(db, small, number, timeout_s=1))
        except kvclient.KVError:
            failed += 1
    cluster.revive("n3")
    while (folder / "store.old").exists() and time.monotonic() < began + _WAIT_S:
        peak = max(peak, _used(folder))
        time.sleep(0.2)
    return {
        "MB": before // _MB,
        "extra MB": (peak - before) // _MB,
        "started after s": round(start_s),
        "unproven": round(unproven),
        "then failed of 300": failed,
        "then p99 ms": _p99_ms(times),
        "repaired after s": round(time.monotonic() - began),
    }


def _used(folder: Path) -> int:
    """Return the bytes of a node's stores, which share files through hard links."""
    sizes = {}
    with suppress(FileNotFoundError):
        for file in folder.glob("store*/*"):
            with suppress(FileNotFoundError):
                status = file.stat()
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


# ---- steady overwrites -----------------------------------------------------------------------


def overwrites(megabytes: int, parent: Path | None, command: str = "") -> Iterator[Row]:
    """Count the bytes that one node writes while its data is overwritten five times, in a minute.

    `command` runs another installation of kvnode, for comparison.
    """
    for value_bytes in (4_000, 60_000, _LARGE_BYTES):
        keys = [f"key:{number}" for number in range(megabytes * _MB // value_bytes)]
        with _cluster(1, parent, command=shlex.split(command)) as cluster, cluster.client() as db:
            _put(db, keys, value_bytes)
            before, chance, began = _written(cluster), Random(1), time.monotonic()
            for step in range(100):
                _put(db, chance.sample(keys, len(keys) // 20), value_bytes)
                time.sleep(max(0, began + 0.6 * (step + 1) - time.monotonic()))
            yield {
                "value bytes": value_bytes,
                "MB put": 5 * megabytes,
                "MB written": (_written(cluster) - before) // _MB,
                "MB stored": _stored(cluster, cluster.ids) // _MB,
            }


def _written(cluster: Cluster) -> int:
    counts = Path(f"/proc/{cluster.pid('n1')}/io").read_text().split()
    return int(counts[counts.index("write_bytes:") + 1])


# ---- queues ----------------------------------------------------------------------------------


def queue(kind: str, jobs: int, nodes: int, parent: Path | None) -> Iterator[Row]:
    """Run jobs through a "list" or a "claim" queue, and report each tenth and the final size."""
    with _cluster(nodes, parent) as cluster, cluster.client(timeout=_TIMEOUT_S) as db:
        pids = {node: cluster.pid(node) or 0 for node in cluster.ids}
        each = -(-jobs // (_ROUNDS * _JOBS_AT_ONCE)) * _JOBS_AT_ONCE
        for first in range(0, _ROUNDS * each, each):
            before, began, times = usage.read(pids), time.monotonic(), list[float]()
            for number in range(first, first + each, _JOBS_AT_ONCE):
                times += _pop_jobs(db) if kind == "list" else _claim_jobs(db, number)
            busy_s = sum(usage.read(pids).since(before).processes.values())
            yield _queue_row(cluster, kind, f"{first + each:,} jobs") | {
                "jobs/s": round(each / (time.monotonic() - began)),
                "CPU us/job": round(1e6 * busy_s / each),
                "p50 ms": round(1_000 * statistics.median(times), 1),
            }
        began = time.monotonic()
        while (idle_s := time.monotonic() - began) < _QUEUE_WAIT_S:
            if _stored(cluster, cluster.ids) <= _QUEUE_LEFT_BYTES:
                break
            time.sleep(1)
        yield _queue_row(cluster, kind, f"{idle_s:.0f} s idle")


def _queue_row(cluster: Cluster, kind: str, after: str) -> Row:
    return {
        "queue": kind,
        "after": after,
        "records": round(cluster.metric("n1", "kvnode_records")),
        "MB": round(_stored(cluster, cluster.ids) / _MB, 1),
    } | dict.fromkeys(("jobs/s", "CPU us/job", "p50 ms"), "-")


def _jobs() -> list[bytes]:
    return [os.urandom(_JOB_BYTES) for _ in range(_JOBS_AT_ONCE)]


def _pop_jobs(db: kvclient.Client) -> list[float]:
    """Push a group of jobs, pop most of them in batches, and time single pops of the rest."""
    jobs, pushed = db.list("jobs"), _jobs()
    jobs.extend(pushed)
    batches = db.run_commands([("LPOP", "jobs", _JOBS_AT_ONCE // 10 - 1)] * 10)
    popped, times = [job for batch in batches for job in batch or ()], []
    while left := jobs.length():
        for _ in range(left):
            began = time.monotonic()
            popped.append(jobs.popleft())
            times.append(time.monotonic() - began)
    if sorted(popped) != sorted(pushed):
        raise BenchError(f"{len(pushed)} jobs were pushed, and {len(popped)} were popped")
    return times


def _claim_jobs(db: kvclient.Client, first: int) -> list[float]:
    """Add a group of jobs, and time the claim of each."""
    jobs = db.collection("jobs")
    jobs.put_many({f"{number:09}": job for number, job in enumerate(_jobs(), first)})
    return [_take(jobs.claim) for _ in range(_JOBS_AT_ONCE)]


def _take(take: Callable[[], object]) -> float:
    began = time.monotonic()
    if take() is None:
        raise BenchError("the queue was empty although jobs had been added")
    return time.monotonic() - began
