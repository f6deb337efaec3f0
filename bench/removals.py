"""Measures each way to remove many members, and the next calls on the key, on three real nodes.

The cluster is filled once, and each way runs on a fresh copy of its data directories.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from bench import cluster
from bench.data_types import ADDS, Connection
from bench.filled import let_rest
from bench.report import FORMAT
from bench.target import BenchError, Target
from kvclient import Client, KVError
from kvclient.testing.ports import Ports
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.topology import Durability

_FILLED_AT_ONCE = 1_000
_WARM_UPS = 3
_STREAM_SHARE = 10
"""The stream gets only a tenth of the members, because it must be filled entry by entry."""
_HEAD = ("removal", "client", "removal ms", "write ms", "read ms", "length ms", "pop ms")

Call: TypeAlias = Callable[[Client, int], object]
"""Gets the client, and the number of members that each key was filled with."""


class Way(NamedTuple):
    """A removal from the key that is named after its type."""

    key: str
    removal: str | Call
    """Redis commands, separated by semicolons, or a call of the Python client."""


_TYPES = ("hash", "set", "zset", "list", "stream")
WAYS: dict[str, Way] = {
    **{f"DEL {key}": Way(key, f"DEL {key}") for key in _TYPES},
    "expire hash": Way("hash", "PEXPIRE hash 1"),
    "overwrite zset": Way("zset", "SET zset value; DEL zset"),
    "hash clear": Way("hash", lambda db, _: db.hash("hash").clear()),
    "list trim to 10": Way("list", lambda db, _: db.list("list").trim(-10)),
    "list trim to half": Way("list", lambda db, n: db.list("list").trim(n // 2)),
    "LTRIM to 10": Way("list", "LTRIM list 0 9"),
    "LREM all": Way("list", "LREM list 0 item"),
    "LPOP all": Way("list", "LPOP list {all}"),
    "zset discard_between all but 10": Way(
        "zset", lambda db, n: db.sorted_set("zset").discard_between(0, n - 11)
    ),
    "zset discard_between half": Way(
        "zset", lambda db, n: db.sorted_set("zset").discard_between(0, n // 2)
    ),
    "ZREMRANGEBYRANK to 10": Way("zset", "ZREMRANGEBYRANK zset 0 -11"),
    "ZREMRANGEBYLEX all": Way("zset", "ZREMRANGEBYLEX zset - +"),
    "ZPOPMIN all": Way("zset", "ZPOPMIN zset {all}"),
    "XTRIM to 10": Way("stream", "XTRIM stream MAXLEN 10"),
    "SPOP all": Way("set", "SPOP set {all}"),
    "HDEL all": Way("hash", "HDEL hash {names}"),
    "ZREM all": Way("zset", "ZREM zset {names}"),
    "hash discard all": Way("hash", lambda db, n: db.hash("hash").discard(*_names(n))),
    "zset discard all": Way("zset", lambda db, n: db.sorted_set("zset").discard(*_names(n))),
    "set difference_update all": Way(
        "set", lambda db, n: db.set("set").difference_update(_names(n))
    ),
    "set intersection_update to 10": Way(
        "set", lambda db, _: db.set("set").intersection_update(_names(10))
    ),
    "collection clear": Way("collection", lambda db, _: db.collection("collection").clear()),
}
_NEXT_COMMANDS = {
    "hash": "HSET hash new 1; HSCAN hash 0 COUNT 256; HLEN hash; HDEL hash new",
    "set": "SADD set new; SSCAN set 0 COUNT 256; SCARD set; SPOP set",
    "zset": "ZADD zset 1e9 new; ZRANGE zset 0 9; ZCARD zset; ZPOPMIN zset",
    "list": "RPUSH list new; LRANGE list 0 9; LLEN list; LPOP list",
    "stream": "XADD stream * new 1; XRANGE stream - + COUNT 10; XLEN stream",
}


def _names(count: int) -> list[str]:
    return [*map(str, range(count))]


def _commands(text: str) -> list[tuple[str, ...]]:
    return [tuple(each.split()) for each in text.split(";")]


def _next_calls(db: Client, key: str) -> list[Callable[[], object]]:
    """Return a write, a read, a length and a pop, each with the client's default timeout."""
    if key in _NEXT_COMMANDS:
        return [partial(db.run_commands, [each]) for each in _commands(_NEXT_COMMANDS[key])]
    entries = db.collection(key)
    return [partial(entries.put, "new", b"1"), lambda: next(iter(entries.keys())), entries.count]


@contextmanager
def running(directory: Path) -> Iterator[tuple[Target, Client, Connection]]:
    """Run the cluster in a directory, with a Python client and a Redis connection."""
    nodes = LocalCluster.open(directory)
    try:
        target = cluster.serving("kvnode", nodes)
        with Client(target.where) as db, closing(Connection(nodes.addresses[0])) as redis:
            yield target, db, redis
    finally:
        nodes.stop()


def fill(directory: Path, base_port: int, members: int) -> None:
    """Create a cluster with a key of each type, and a collection."""
    settings = cluster.configured(3, base_port, Durability.FSYNC)
    limits = replace(settings.limits, scrub_bytes_per_s=0)  # Every start would begin a pass.
    LocalCluster.create(directory, replace(settings, limits=limits))
    with running(directory) as (target, db, redis):
        for start in range(0, members, _FILLED_AT_ONCE):
            some = range(start, min(start + _FILLED_AT_ONCE, members))
            redis.send(ADDS[key](key, some) for key in ("hash", "set", "zset"))
            redis.send([("RPUSH", "list", *["item"] * len(some))])
            redis.send((ADDS["stream"]("stream", [n]) for n in some[::_STREAM_SHARE]), len(some))
            db.collection("collection").put_many({str(n): b"1" for n in some})
        db.wait_converged()
        let_rest(target.pids)


def _timed(call: Callable[[], object]) -> float | str:
    """Return the milliseconds that a call takes, or its error and those."""
    began = time.perf_counter()
    try:
        call()
    except (KVError, BenchError) as error:
        return f"{type(error).__name__} after {1_000 * (time.perf_counter() - began):,.0f}"
    return 1_000 * (time.perf_counter() - began)


def run(db: Client, redis: Connection, name: str, members: int) -> dict[str, Any]:
    """Return the times of a removal and of the next calls."""
    key, removal = WAYS[name]
    calls = _next_calls(db, key)
    for _ in range(_WARM_UPS):  # The key is in use, so its home or its replicas know its size.
        _timed(calls[2])
    if isinstance(removal, str):
        text = removal.format(all=members, names=" ".join(_names(members)))
        calls.insert(0, partial(redis.send, _commands(text)))
    else:
        calls.insert(0, partial(removal, db, members))
    client = "Redis" if isinstance(removal, str) else "Python"
    return {"removal": name, "client": client, "ms": [*map(_timed, calls)]}


def measure(
    names: Sequence[str], members: int, parent: Path | None, report: Callable[[str], None]
) -> list[dict[str, Any]]:
    """Return a row for each way.

    Raises:
        BenchError: A node did not start, or the keys could not be filled.
    """
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix="kvnode-bench-", dir=parent) as folder,
        closing(Ports(3)) as ports,
    ):
        fill(filled := Path(folder) / "filled", ports.numbers[0], members)
        for name in names:
            with running(copy := shutil.copytree(filled, Path(folder) / "copy")) as (_, db, redis):
                rows.append(run(db, redis, name, members))
            shutil.rmtree(copy)
            report("  ".join(cells(rows[-1])))
    return rows


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], rows: list[dict[str, Any]]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    about = {"format": FORMAT, "kind": "removals", "machine": machine, "settings": settings}
    return about | {"rows": rows}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    return [[*_HEAD], *map(cells, kept["rows"])]


def cells(row: Mapping[str, Any]) -> list[str]:
    """Return a row as text."""
    times = [each if isinstance(each, str) else f"{each:,.0f}" for each in row["ms"]]
    return [row["removal"], row["client"], *times, ""][: len(_HEAD)]
