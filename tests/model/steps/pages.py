"""Steps that read a scan or a collection page by page."""

from __future__ import annotations

from functools import partial

import kvclient
from tests.model import clients, values
from tests.model.reading import rows_of
from tests.model.reference.listings import Selection, check_collections, check_rows
from tests.model.reference.tables import check_page_size
from tests.model.steps.base import DataStep, draw_place, step
from tests.model.steps.collections import Range, RangeStep

_SIZES = (1, 3, 70, 2_100)
_SMALL_PAGES, _LARGEST_SIZE = 8, 10_000
"""After this many pages, the rest of a listing is read in pages of the largest size."""


def _read_pages(world, reader, open_listing):
    """Return the rows of all pages, and the circumstances of the whole read.

    Two clients take turns, because a token must work in any process. The result is None if a page
    has a typed key or siblings, for which it raises an error as a loop does.
    """

    def read(size, after, db, timeout):
        return open_listing(db, timeout=timeout).page(size, after=after)

    items, attempts, after = [], [], ""
    while after is not None:
        size = reader.size if len(attempts) < _SMALL_PAGES else _LARGEST_SIZE
        client = clients.NEW if len(attempts) % 2 else reader.client
        try:
            page, attempt = world.caller.read(client, reader.place, partial(read, size, after))
        except kvclient.WrongType:
            if reader.method not in ("items", "rows"):
                raise
            return None
        except kvclient.MultipleValues:
            if not world.layout.may_keep_siblings(reader.keyspace):
                raise
            return None
        check_page_size(page.items, size, is_last=page.next is None)
        items += page.items
        attempts.append(attempt)
        after = page.next
    world.notes["pages compared"] += len(attempts)
    during = attempt.during._replace(start=attempts[0].during.start)
    return rows_of(iter(items)), attempt._replace(during=during)


@step(per_round=4, is_added=True)
class ListPages(DataStep):
    """Pages through a keyspace with `keys`, `items`, `rows` or `collections`."""

    is_read = True
    method: str = "keys"
    prefix: str = ""
    size: int = 3

    @classmethod
    def draw(cls, rng, layout):
        method = rng.choice(("keys", "items", "rows", "collections"))
        # Typed keys have none of the prefixes.
        prefix = rng.choice(("k", "e00") if method in ("items", "rows") else ("", "", "k"))
        fields = {**draw_place(rng, layout), "collection": ""}
        return cls(**fields, method=method, prefix=prefix, size=rng.choice(_SIZES))

    def run(self, world):
        prefix = values.key_bytes(self.prefix)

        def open_listing(db, **options):
            return getattr(db, self.method)(prefix, **options)

        if (found := _read_pages(world, self, open_listing)) is None:
            return
        rows, attempt = found
        if self.method == "collections":
            check_collections(world.model, self.keyspace, prefix, [x for x, _ in rows], attempt)
        else:
            selection = Selection(prefix, with_typed_keys=self.method == "keys")
            check_rows(world.model, self.place, selection, rows, attempt)


@step(per_round=4, is_added=True)
class RangePages(RangeStep):
    """Pages through a range of a collection with `range` or `keys`."""

    is_read = True
    method: str = "range"
    reverse: bool = False
    size: int = 3

    @classmethod
    def draw(cls, rng, layout):
        fields = {**vars(Range.draw(rng, layout)), "size": rng.choice(_SIZES)}
        del fields["limit"], fields["break_after"]
        return cls(**fields)

    def run(self, world):
        def open_listing(db, **options):
            return getattr(db, self.method)(**self.bounds, reverse=self.reverse, **options)

        if (found := _read_pages(world, self, open_listing)) is not None:
            selection = self.selection._replace(reverse=self.reverse)
            check_rows(world.model, self.place, selection, *found)
