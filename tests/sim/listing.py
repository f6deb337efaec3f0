"""Clients of the simulated cluster that list a keyspace, or a collection, and what must hold then.

    11-listed-as-read    of each key in its range a page says what a get could have said meanwhile
    11-listed-once       pages go on where the last one ended: no key is told twice, none is foreign

So a key that is there throughout is told, once; one that was never there is not; what was
acknowledged before a page began is not missed. Of a page's keys the rules of gets are asked
(tests/sim/answers.py), but for contexts, which a page shows only of what it tells.

Laws: a listing asks any node for its next page, and another one if no answer comes.
Its tests are tests/sim/test_listing.py. Left out: kvclient's own pages (tests/unit/client).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.core.keys import StorageKey, has_head, is_plain
from kvnode.core.messages import NodeNumber
from kvnode.core.scan_messages import ClientList, ListResult, ScanDetail
from kvnode.core.versions.dvvset import Context
from kvproto import kv_pb2
from tests.sim.history import FAILED, OK, Read
from tests.sim.keys import is_counted
from tests.sim.story import brief_key

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

_DELAY_US = (100, 1_000)
_PATIENCE_US = 1_500_000
"""After which another node is asked."""
_PAUSE_US = 100_000
"""Before anybody is asked again, where a page failed."""
_SIBLINGS = 4
"""The confidence of a value that is left to the reader."""


class Listing:
    """One listing, from its first page to its last."""

    def __init__(
        self, world: Cluster, name: str, asked: kv_pb2.ListRequest, *, for_us: int
    ) -> None:
        """Begin. `name` is that of its stream of chance."""
        self.outcome: str | None = None
        self.value = None
        self.told: dict[bytes, bytes] = {}
        """Keys, with their values if these were asked for."""
        self._world = world
        self._chance = world.chance(f"listing {name}")
        self._asked = asked
        self._ends_us = world.now_us + for_us
        self._question = 0
        self._ask()

    def _ask(self) -> None:
        world = self._world
        if world.now_us >= self._ends_us:
            self.outcome = FAILED
            return
        self._question += 1
        question, node = self._question, self._chance.choice(sorted(world.hosts))
        data = self._asked.SerializeToString()
        world.later(self._chance.randint(*_DELAY_US), lambda: self._arrive(question, node, data))
        world.later(_PATIENCE_US, lambda: self._hear(question, None))

    def _arrive(self, question: int, node: NodeNumber, data: bytes) -> None:
        host = self._world.hosts.get(node)
        front = None if host is None else self._world.front(node)
        if front is not None:
            delay_us = self._chance.randint(*_DELAY_US)
            front.list_page(
                data,
                lambda page: self._world.later(delay_us, lambda: self._hear(question, page)),
            )

    def _hear(self, question: int, data: bytes | None) -> None:
        """A page has come; None: it failed, or nothing came for long."""
        if question != self._question or self.outcome is not None:
            return
        if data is None:
            self._world.later(_PAUSE_US, self._ask)
            self._question += 1
            return
        page = kv_pb2.ListResponse.FromString(data)
        for entry in page.entries:
            if entry.key in self.told:
                text = f"seed {self._world.seed}: {entry.key!r} is told twice by one listing"
                self._world.watch.fail("11-listed-once", None, text)
            self.told[entry.key] = entry.value
        self._asked.cursor = page.next
        if page.next:
            self._ask()
        else:
            self.outcome = OK


def check_page(
    world: Cluster, node: NodeNumber, asked: ClientList, page: ListResult, began_us: int
) -> None:
    """Check what a node tells, at the instant at which it does. Raises: Broken."""
    span = asked.span
    low, high = span.start, span.end
    if span.is_reverse:
        low = page.place or low
    else:
        high = page.place or high
    told = {row.key: row for row in page.listed if not is_counted(row.key)}
    meant = [
        key
        for key in world.watch.all_keys()
        if low <= key and (not high or key < high)
        and has_head(key, span.head) and (not span.is_plain or is_plain(key))
    ]  # fmt: skip
    if foreign := told.keys() - {*meant}:
        what = ", ".join(map(brief_key, sorted(foreign)))
        text = f"node {node} tells {what}, which nobody wrote, or which lies behind its place"
        world.watch.fail("11-listed-once", None, text)
    if asked.what is ScanDetail.COUNT:
        return
    for key in meant:
        row = told.get(key)
        if row is not None and (asked.what is not ScanDetail.ITEMS or row.confidence == _SIBLINGS):
            continue
        read = Read(key, began_us, r=asked.r, value=None if row is None else row.value)
        # Contexts are the business of gets: here they know of all that they must.
        _, required = world.watch.of(key).before(began_us)
        read.context = Context(required.tops)
        _check(world, node, key, read)


def _check(world: Cluster, node: NodeNumber, key: StorageKey, read: Read) -> None:
    world.tell("listed", node, read)
    try:
        world.watch.answers.on_read(read)
    except AssertionError as broken:
        text = f"a page of node {node} is no better than a get may be: {broken}"
        world.watch.fail("11-listed-as-read", key, text)
