"""Measures a table's writes and pages against plain calls, on three real nodes.

The calls take turns in short bursts, so that a change of the machine's speed affects all alike.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count, islice
from pathlib import Path
from typing import Any

from bench import cluster
from bench.filled import let_rest
from bench.report import FORMAT
from bench.target import Wanted
from kvclient import Client, Index, Table
from kvclient._api.tables.definitions import document_of
from kvclient._api.tables.entries import EntryPlan
from kvclient._base.key_names import Entry

_INDEXES = {"author": Index("author", order="at"), "tag": Index("tags", order="at")}
_AUTHORS, _TAGS = 100, 30
_WRITTEN, _BURST, _FILLED_AT_ONCE = 1_000, 8, 5_000
_WRITES, _GETS = "a modify and two puts", "eight gets"
_BUDGETS = {
    "put of a new record with four index values": _WRITES,
    "put that keeps the four values": _WRITES,
    "put that replaces all four values": _WRITES,
    "modify that replaces one value": _WRITES,
    "first page of 20": _GETS,
    "later page of 20": _GETS,
}


@dataclass
class Post:
    """A record with one author and three tags."""

    author: str
    at: datetime
    tags: list[str]
    text: str


def _post(rng: random.Random) -> Post:
    tags = [f"tag{each}" for each in rng.sample(range(_TAGS), 3)]
    return Post(
        f"author{rng.randrange(_AUTHORS)}", datetime.now(UTC), tags, rng.randbytes(50).hex()
    )


def _fill(db: Client, posts: Table[Post], records: int, rng: random.Random) -> None:
    """Store records without tags, and their entries, with plain puts, which are much faster."""
    indexer = posts._indexer  # noqa: SLF001
    store, indexes = indexer.store, indexer.catalog.read(None).indexes
    ids = (b"old%d" % number for number in range(records))
    while batch := [*islice(ids, _FILLED_AT_ONCE)]:
        values = {x: posts._format.encode(replace(_post(rng), tags=[])) for x in batch}  # noqa: SLF001
        db.put_many({store.layout.record(each): value for each, value in values.items()})
        slots = (store.layout.slots(indexes, x, document_of(value)) for x, value in values.items())
        entries = [
            x for own in slots for x in EntryPlan(0, {}).cover(own, 0, time.time_ns() // 10**6)
        ]
        puts = [store.put(Entry(each.slot.collection, each.key), b"", 0) for each in entries]
        store.run(puts, None)
        if error := next((each.error for each in puts if each.error), None):
            raise error


def _calls(
    db: Client, posts: Table[Post], records: int, rng: random.Random
) -> dict[str, Callable[[], object]]:
    """Return the calls to time, after storing the records that they change."""
    plain, numbers = db.as_model(Post), count()
    kept = {f"kept{n}": _post(rng) for n in range(_WRITTEN)}
    posts.put_many(kept | {f"changed{n}": _post(rng) for n in range(_WRITTEN)})
    for number in range(_WRITTEN):
        plain.put_if(f"modified{number}", _post(rng), absent=True)
    plain.put_many({f"put{number}": _post(rng) for number in range(_WRITTEN)})
    queries = [posts.find(author=f"author{each}", reverse=True) for each in range(_AUTHORS)]
    tokens = [(query, query.page(rng.randrange(1, 500)).next) for query in queries]

    def any_of(prefix: str) -> str:
        return f"{prefix}{rng.randrange(_WRITTEN)}"

    def writes() -> None:
        plain.modify(any_of("modified"), lambda _: _post(rng))
        for _ in range(2):
            plain.put(any_of("put"), _post(rng))

    def gets() -> None:
        for _ in range(8):
            plain.get(f"posts:old{rng.randrange(records)}")

    def retagged(post: Post | None) -> Post | None:
        return post and replace(post, tags=[*post.tags[1:], f"new{next(numbers)}"])

    def later_page() -> object:
        query, token = rng.choice(tokens)
        return query.page(20, after=token)

    calls: list[Callable[[], object]] = [
        lambda: posts.put(f"new{next(numbers)}", _post(rng)),
        lambda: posts.put(name := any_of("kept"), replace(kept[name], text=_post(rng).text)),
        lambda: posts.put(any_of("changed"), _post(rng)),
        lambda: posts.modify(any_of("changed"), retagged),
        lambda: rng.choice(queries).page(20),
        later_page,
    ]
    return dict(zip(_BUDGETS, calls, strict=True)) | {_WRITES: writes, _GETS: gets}


def _burst_ms(call: Callable[[], object]) -> Iterator[float]:
    for _ in range(_BURST):
        began = time.perf_counter()
        call()
        yield 1_000 * (time.perf_counter() - began)


def measure(records: int, bursts: int, parent: Path | None) -> dict[str, float]:
    """Return the median milliseconds of each call, in a table that has this many other records.

    Raises:
        BenchError: A node did not start.
    """
    rng = random.Random(1)
    with cluster.started(Wanted(parent=parent)) as target, Client(target.where) as db:
        posts = db.table("posts", Post, indexes=_INDEXES)
        _fill(db, posts, records, rng)
        calls = _calls(db, posts, records, rng)
        let_rest(target.pids)
        times: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(bursts):
            for name in rng.sample([*calls], len(calls)):  # Each burst leaves work for the nodes.
                times[name] += _burst_ms(calls[name])
    return {name: statistics.median(each) for name, each in times.items()}


def document(
    *, machine: Mapping[str, Any], settings: Mapping[str, Any], ms: dict[str, float]
) -> dict[str, Any]:
    """Return the JSON document with all results."""
    return {"format": FORMAT, "kind": "tables", "machine": machine, "settings": settings, "ms": ms}


def table(kept: Mapping[str, Any]) -> list[list[str]]:
    """Return the table for a result document, starting with its header row."""
    ms = kept["ms"]
    rows = [
        [name, f"{ms[name]:.1f}", budget, f"{ms[budget]:.1f}", f"{ms[name] / ms[budget]:.2f}"]
        for name, budget in _BUDGETS.items()
    ]
    return [["call", "median ms", "compared with", "median ms", "ratio"], *rows]
