"""Steps that write and query a table (tests/model/tables.py).

There are few ids and few tags, so that a record often returns to a value that it had before.
"""

from __future__ import annotations

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import kvclient
from tests.model import clients
from tests.model.reference.tables import Query, Record
from tests.model.steps.base import Step, step
from tests.model.steps.keyspaces import change_topology, wait_until_known
from tests.model.tables import (
    IDS,
    KEYSPACE,
    OWNERS,
    TAGS,
    UPGRADED_CLIENT,
    WHOLE_PAGE,
    Change,
    Tables,
    is_served,
)

_METHODS = ("put", "put", "put", "modify", "modify", "delete", "put_many", "delete_many")
_ORDERS = (None, 0, 1, 1, 2, 3)
_RACE_QUERIES = 60
"""The most queries that run during one race."""


def _draw_record(rng):
    tags = "".join(sorted(rng.sample(TAGS, rng.choice((0, 1, 1, 2, 2, 3)))))
    return Record(tags, rng.choice(_ORDERS), rng.choice((None, *OWNERS)))


def _draw_change(rng, ids=IDS):
    method = rng.choice(_METHODS)
    count = rng.randint(2, len(ids)) if method.endswith("_many") else 1
    return Change(method, rng.sample(ids, count), _draw_record(rng))


@step()
class UseTables(Step):
    """Creates the table's keyspace. The table's other steps do nothing before this one."""

    def is_possible(self, layout):
        return not (layout.impaired or layout.remote)

    def run(self, world):
        def create(db):
            db.create_keyspace(KEYSPACE, sloppy=False)

        if world.tables is None:
            change_topology(world, "admin", create, kvclient.InvalidRequest)
            wait_until_known(world)
            world.tables = Tables(world)
            world.tables.compare_indexes()  # This declares the first index while it is empty.


class TableStep(Step):
    """A step that uses the table."""

    def is_possible(self, layout):
        return is_served(layout)

    def run(self, world):
        if world.tables is not None:
            self.use(world.tables)

    def use(self, tables: Tables) -> None:
        raise NotImplementedError


@dataclass(frozen=True, kw_only=True)
class ChangeStep(TableStep):
    """A step with the fields of a `Change`."""

    client: str = "a"
    method: str = "put"
    ids: list[str] = field(default_factory=lambda: [IDS[0]])
    tags: str = ""
    at: int | None = None
    owner: str | None = None
    ttl: int | None = None

    @property
    def change(self) -> Change:
        return Change(self.method, self.ids, Record(self.tags, self.at, self.owner), self.ttl)


def _draw_fields(rng):
    method, ids, record, _ = _draw_change(rng)
    if "delete" in method:
        return {"method": method, "ids": ids}
    ttl = rng.choice((None, None, None, None, 1, 3_600))
    return {"method": method, "ids": ids, **record._asdict(), "ttl": ttl}


@step(per_round=24, is_added=True)
class TableWrite(ChangeStep):
    """Calls `put`, `modify`, `delete`, `put_many` or `delete_many`, also without a quorum."""

    @classmethod
    def draw(cls, rng, layout):
        return cls(client=rng.choice(clients.NAMES), **_draw_fields(rng))

    def is_possible(self, layout):
        return True

    def use(self, tables):
        tables.write(self.client, self.change)


@step(per_round=10, is_added=True)
class TableCrash(ChangeStep):
    """A blocking client's write ends after some requests, and every index is compared."""

    requests: int = 3

    @classmethod
    def draw(cls, rng, layout):
        fields = _draw_fields(rng)
        requests = rng.randint(2, 11 * len(fields["ids"]))
        return cls(client=rng.choice(("a", "b", clients.NEW)), **fields, requests=requests)

    def is_possible(self, layout):
        return super().is_possible(layout) and self.client != "async"

    def use(self, tables):
        tables.crash(self.client, self.change, self.requests)
        tables.compare_indexes()


@step(per_round=3, is_added=True)
class TableRace(TableStep):
    """Several clients write the same two records at once, while another client queries them."""

    writers: int = 2
    writes: int = 4
    seed: int = 0

    @classmethod
    def draw(cls, rng, layout):
        return cls(writers=rng.choice((2, 3)), seed=rng.randrange(1_000))

    def use(self, tables):
        rng = random.Random(self.seed)
        ids, names = rng.sample(IDS, 2), clients.NAMES[: self.writers]
        changes = [[_draw_change(rng, ids) for _ in range(self.writes)] for _ in names]
        logs, answers = [[] for _ in names], []

        def write(client, own, log):
            for change in own:
                tables.send(client, change, log)

        with ThreadPoolExecutor(len(names)) as pool:
            writers = [pool.submit(write, *each) for each in zip(names, changes, logs, strict=True)]
            while len(answers) < _RACE_QUERIES and not all(each.done() for each in writers):
                query = Query("tag", rng.choice(TAGS), reverse=rng.random() < 0.5)
                answers.append(tables.find("admin", query, rng.choice((None, 2, WHOLE_PAGE))))
        for each in writers:
            each.result()
        for answer in answers:
            tables.model.check_query(*answer, concurrent=itertools.chain(*logs))
        tables.model.write(*logs)
        tables.compare_records(ids)
        tables.compare_indexes()


@step(per_round=20, is_added=True)
class TableFind(TableStep):
    """Reads a query in pages of a `size`, or with a loop. An owner's query has no bounds."""

    is_read = True
    client: str = "a"
    index: str = "tag"
    value: str = TAGS[0]
    start: int | None = None
    end: int | None = None
    reverse: bool = False
    size: int | None = None

    @classmethod
    def draw(cls, rng, layout):
        fields = {"reverse": rng.random() < 0.4, "size": rng.choice((None, None, 1, 2, WHOLE_PAGE))}
        if rng.random() < 0.2:
            return cls(client=UPGRADED_CLIENT, index="owner", value=rng.choice(OWNERS), **fields)
        bounds = {"start": rng.choice((None, None, 0, 1, 2)), "end": rng.choice((None, None, 2, 3))}
        return cls(client=rng.choice(clients.NAMES), value=rng.choice(TAGS), **bounds, **fields)

    def is_possible(self, layout):
        return self.index == "tag" or self.client == UPGRADED_CLIENT

    def use(self, tables):
        if self.index == "tag" or tables.has_owner_index:
            query = Query(self.index, self.value, self.start, self.end, self.reverse)
            tables.model.check_query(*tables.find(self.client, query, self.size))


@step(per_round=2, is_added=True)
class TableBypass(TableStep):
    """Writes a record without the table, and calls `build_indexes`."""

    client: str = "a"
    id: str = "imported"
    tags: str = ""
    at: int | None = None
    owner: str | None = None

    @classmethod
    def draw(cls, rng, layout):
        record_id = rng.choice((rng.choice(IDS), f"imported{rng.randrange(3)}"))
        return cls(client=rng.choice(clients.NAMES), id=record_id, **_draw_record(rng)._asdict())

    def use(self, tables):
        tables.bypass(self.client, self.id, Record(self.tags, self.at, self.owner))
        tables.build(self.client)
        tables.compare_indexes()


@step(per_round=2, is_added=True)
class TableImport(ChangeStep):
    """Imports records with the CLI, and compares every index without a build."""

    @classmethod
    def draw(cls, rng, layout):
        return cls(ids=rng.sample(IDS, rng.randint(1, len(IDS))), **_draw_record(rng)._asdict())

    def use(self, tables):
        tables.import_file(self.ids, self.change.record)
        tables.compare_indexes()


@step(per_round=1, is_added=True)
class TableAddIndex(TableStep):
    """One client declares and builds the index "owner". Another writes after each batch."""

    seed: int = 0

    @classmethod
    def draw(cls, rng, layout):
        return cls(seed=rng.randrange(1_000))

    def use(self, tables):
        rng = random.Random(self.seed)
        tables.has_owner_index = True
        tables.build(UPGRADED_CLIENT, lambda _: tables.write("a", _draw_change(rng)))
        tables.compare_indexes()
