"""Steps that list a keyspace."""

from __future__ import annotations

import itertools
import os

from tests.model import clients, values
from tests.model.reading import rows_of
from tests.model.reference.copies import check_collection_contents
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Claim
from tests.model.reference.listings import Selection, check_collections, check_count, check_rows
from tests.model.steps.base import DataStep, draw_keyspace, draw_place, scenario, step
from tests.model.steps.jobs import CommandStep, FinishCommand

_PREFIXES = ("", "", "", "k", "k1", "e000", "file/", "\xff", "none")
_COLLECTION_PREFIXES = ("", "", "", "", "r", "\xff")


def read_in_two_parts(world, reader, open_listing, break_after):
    """Return the rows of a listing, and the circumstances of the whole read.

    After `break_after` rows, a new client continues from the listing's cursor. `open_listing` takes
    a keyspace or collection, the number of rows read so far, and `cursor` and `timeout`.
    """

    def begin(db, timeout):
        listing = open_listing(db, 0, cursor=None, timeout=timeout)
        return rows_of(listing, break_after), listing.cursor

    def resume(db, timeout):
        return rows_of(open_listing(db, len(rows), cursor=cursor, timeout=timeout))

    (rows, cursor), first = world.caller.read(reader.client, reader.place, begin)
    if break_after is None:
        return rows, first
    rest, last = world.caller.read(clients.NEW, reader.place, resume)
    return rows + rest, last._replace(during=last.during._replace(start=first.during.start))


def _draw_fields(rng, layout):
    return {**draw_place(rng, layout), "collection": "", "prefix": rng.choice(_PREFIXES)}


@step(per_round=8)
class List(DataStep):
    """Lists a keyspace with `keys`, `items` or `rows`."""

    is_read = True
    method: str = "items"
    prefix: str = ""
    break_after: int | None = None

    @classmethod
    def draw(cls, rng, layout):
        method, break_after = rng.choice(("keys", "items", "rows")), rng.choice((None, 0, 1, 3, 70))
        return cls(**_draw_fields(rng, layout), method=method, break_after=break_after)

    def run(self, world):
        prefix = values.key_bytes(self.prefix)

        def open_listing(db, _, **options):
            return getattr(db, self.method)(prefix, **options)

        rows, attempt = read_in_two_parts(world, self, open_listing, self.break_after)
        selection = Selection(prefix, with_typed_keys=self.method == "keys")
        check_rows(world.model, self.place, selection, rows, attempt)


@step(per_round=3)
class Count(DataStep):
    is_read = True
    prefix: str = ""

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_fields(rng, layout))

    def run(self, world):
        prefix = values.key_bytes(self.prefix)
        count, attempt = world.caller.read(
            self.client, self.place, lambda db, timeout: db.count(prefix, timeout=timeout)
        )
        check_count(
            world.model, self.place, Selection(prefix, with_typed_keys=True), count, attempt
        )


@step(per_round=3)
class ListCollections(DataStep):
    is_read = True
    prefix: str = ""
    break_after: int | None = None

    @classmethod
    def draw(cls, rng, layout):
        return cls(**_draw_fields(rng, layout), break_after=rng.choice((None, 1)))

    def run(self, world):
        prefix = values.key_bytes(self.prefix)

        def open_listing(db, _, **options):
            return db.collections(prefix, **options)

        rows, attempt = read_in_two_parts(world, self, open_listing, self.break_after)
        check_collections(world.model, self.keyspace, prefix, [name for name, _ in rows], attempt)


@step(per_round=3)
class ListCollectionRows(DataStep):
    """Lists the entries of all collections with `collection_rows`."""

    is_read = True
    prefix: str = ""
    break_after: int | None = None

    @classmethod
    def draw(cls, rng, layout):
        fields = {**_draw_fields(rng, layout), "prefix": rng.choice(_COLLECTION_PREFIXES)}
        return cls(**fields, break_after=rng.choice((None, 1, 70)))

    def is_possible(self, layout):
        # The error for an entry with siblings does not name its collection.
        return super().is_possible(layout) and not layout.may_keep_siblings(self.keyspace)

    def run(self, world):
        prefix = values.key_bytes(self.prefix)

        def open_listing(db, _, **options):
            return db.collection_rows(prefix, **options)

        rows, attempt = read_in_two_parts(world, self, open_listing, self.break_after)
        contents = {}
        for name, entries in itertools.groupby(rows, lambda row: row[0][0]):
            if name in contents:
                raise Failure("wrong listing", f"the entries of {name!r} are not adjacent")
            contents[name] = [(key, seen) for (_, key), seen in entries]
        check_collection_contents(world.model, self.keyspace, prefix, contents, attempt)


@step()
class PrintCollections(CommandStep):
    """Runs `kvnode collections`."""

    keyspace: str = "default"
    prefix: str = ""

    def claim(self, layout):
        return Claim((self.keyspace,))

    def prepare(self, world):
        prefix = os.fsdecode(values.key_bytes(self.prefix))
        return ["collections", prefix, "--keyspace", self.keyspace, "--null"]

    def check(self, world, attempt):
        """The command changes nothing."""

    def check_output(self, world, output, attempt):
        *names, _ = os.fsencode(output).split(b"\0")
        check_collections(world.model, self.keyspace, values.key_bytes(self.prefix), names, attempt)


@scenario(per_round=2)
def print_collections(rng, layout):
    prefix = rng.choice(_COLLECTION_PREFIXES)
    command = PrintCollections(keyspace=draw_keyspace(rng, layout), prefix=prefix)
    return [command, FinishCommand()] if command.is_possible(layout) else None
