"""Steps that read and delete ranges of a collection."""

from __future__ import annotations

from dataclasses import dataclass

import kvclient
from tests.model import values
from tests.model.reference.listings import Selection, check_count, check_rows, delete_range
from tests.model.steps.base import DataStep, draw_place, step
from tests.model.steps.listings import read_in_two_parts


@dataclass(frozen=True, kw_only=True)
class RangeStep(DataStep):
    """A step about the entries from `start` on and before `end` that have a prefix."""

    start: str | None = None
    end: str | None = None
    prefix: str = ""

    @property
    def selection(self) -> Selection:
        start, end = (None if x is None else values.key_bytes(x) for x in (self.start, self.end))
        return Selection(values.key_bytes(self.prefix), start, end)

    @property
    def bounds(self) -> dict[str, bytes | None]:
        """The keyword arguments that select these entries."""
        return {name: getattr(self.selection, name) for name in ("start", "end", "prefix")}


def draw_range(rng, layout):
    """Return the fields of a RangeStep, usually for a collection that was written recently."""
    fields = {**draw_place(rng, layout), "collection": rng.choice(values.COLLECTIONS)}
    used = [each for each in layout.recent_keys if each["collection"]]
    used = [each for each in used if each["keyspace"] in layout.keyspaces]
    large = [each for each in used if each["collection"] == values.LARGE_COLLECTION]
    if used and rng.random() < 0.9:
        chosen = rng.choice(large if large and rng.random() < 0.5 else used)
        fields.update(keyspace=chosen["keyspace"], collection=chosen["collection"])
    most = 5_000 if fields["collection"] == values.LARGE_COLLECTION else 200
    low, high = map(values.entry_name, sorted(rng.randrange(most) for _ in range(2)))
    ends = [None, None, high, high, "k1", "\xff", ""]
    return {
        **fields,
        "start": rng.choice((None, None, "", low, low, "k1")),
        "end": rng.choice(ends),
        "prefix": rng.choice(("", "", "", "", "e00", "k", "\xff")),
    }


@step(per_round=14)
class Range(RangeStep):
    """Lists a range with `range` or `keys`."""

    is_read = True
    method: str = "range"
    reverse: bool = False
    limit: int | None = None
    break_after: int | None = None

    @classmethod
    def draw(cls, rng, layout):
        fields = draw_range(rng, layout)
        limit = rng.choice((None, None, 1, 5, 129, 2_500))
        return cls(
            **fields,
            method=rng.choice(("range", "keys")),
            reverse=rng.random() < 0.4,
            limit=limit,
            break_after=rng.choice([None, *(n for n in (1, 3, 2_100) if n < (limit or 9_999))]),
        )

    def run(self, world):
        def open_listing(db, done, **options):
            limit = self.limit and self.limit - done
            method = getattr(db, self.method)
            return method(**self.bounds, reverse=self.reverse, limit=limit, **options)

        rows, attempt = read_in_two_parts(world, self, open_listing, self.break_after)
        selection = self.selection._replace(reverse=self.reverse, limit=self.limit)
        check_rows(world.model, self.place, selection, rows, attempt)


@step(per_round=4)
class CountRange(RangeStep):
    is_read = True

    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_range(rng, layout))

    def run(self, world):
        count, attempt = world.caller.read(
            self.client, self.place, lambda db, timeout: db.count(**self.bounds, timeout=timeout)
        )
        check_count(world.model, self.place, self.selection, count, attempt)


@step(per_round=3)
class DeleteRange(RangeStep):
    @classmethod
    def draw(cls, rng, layout):
        return cls(**draw_range(rng, layout))

    def run(self, world):
        def call(db, timeout):
            try:
                if self.bounds == {"start": None, "end": None, "prefix": b""}:
                    return db.clear(timeout=timeout)
                return db.delete_range(**self.bounds, timeout=timeout)
            except (kvclient.Unavailable, kvclient.Timeout, kvclient.Overloaded) as error:
                # The error is about one page. The keys of the earlier pages stay deleted.
                raise kvclient.Uncertain(str(error)) from error

        def rule(count, attempt):
            count = count if attempt.is_acknowledged else None
            delete_range(world.model, self.place, self.selection, count, attempt)

        world.caller.write(self.client, self.place, call, rule)
