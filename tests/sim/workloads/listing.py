"""Simulated clients that scan a keyspace or a collection, and the invariants of scans.

- 11-listed-as-read: for each key in its range, a page shows what a concurrent get could have
  returned.
- 11-listed-once: each page continues where the last one ended, with no duplicate or foreign key.

It follows that a key which exists throughout the scan is returned exactly once, that a key which
never existed is not returned, and that a page misses no write acknowledged before it began. A
page's keys are checked by the rules for gets (tests/sim/checks/answers.py), except for contexts,
which a page has only for the keys that it returns.

A scan requests each page from a random node, and retries if there is no response. kvclient's own
paging is tested in tests/unit/client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.core.keys import StorageKey, has_head, is_plain
from kvnode.core.messages.events import NodeNumber
from kvnode.core.messages.scans import ClientList, ListResult, ScanDetail
from kvnode.core.versions.dvvset import Context
from kvproto import kv_pb2
from tests.sim.checks.history import FAILED, OK, Level, Read
from tests.sim.checks.story import brief_key
from tests.sim.world.keys import has_own_rules

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_DELAY_US = (100, 1_000)
_TIMEOUT_US = 1_500_000
"""The timeout for one page, after which the request is sent again to a random node."""
_PAUSE_US = 100_000
"""The delay before a failed page is retried."""
_SIBLINGS = 4
"""The confidence code of a key whose siblings the reader must resolve."""


class Listing:
    """One scan, from its first page to its last."""

    def __init__(
        self,
        world: Cluster,
        name: str,
        request: kv_pb2.ListRequest,
        *,
        for_us: int,
        node: NodeNumber = 0,
    ) -> None:
        """Start the scan. `name` selects its random stream. A `node` gets all its requests."""
        self._node = node
        self.outcome: str | None = None
        self.value = None
        self.returned: dict[bytes, bytes] = {}
        """The keys returned so far, with their values if those were requested."""
        self._world = world
        self._chance = world.chance(f"listing {name}")
        self._request = request
        self._ends_us = world.now_us + for_us
        self._question = 0
        self._send_request()

    def _send_request(self) -> None:
        world = self._world
        if world.now_us >= self._ends_us:
            self.outcome = FAILED
            return
        self._question += 1
        question, node = self._question, self._node or self._chance.choice(sorted(world.hosts))
        data = self._request.SerializeToString()
        world.later(self._chance.randint(*_DELAY_US), lambda: self._arrive(question, node, data))
        world.later(_TIMEOUT_US, lambda: self._on_page(question, None))

    def _arrive(self, question: int, node: NodeNumber, data: bytes) -> None:
        host = self._world.hosts.get(node)
        front = None if host is None else self._world.front(node)
        if front is not None:
            delay_us = self._chance.randint(*_DELAY_US)
            front.list_page(
                data,
                lambda page: self._world.later(delay_us, lambda: self._on_page(question, page)),
            )

    def _on_page(self, question: int, data: bytes | None) -> None:
        """Handle a page, or None if the request failed or timed out."""
        if question != self._question or self.outcome is not None:
            return
        if data is None:
            self._world.later(_PAUSE_US, self._send_request)
            self._question += 1
            return
        page = kv_pb2.ListResponse.FromString(data)
        for entry in page.entries:
            if entry.key in self.returned:
                text = f"seed {self._world.seed}: {entry.key!r} is told twice by one listing"
                self._world.watch.fail("11-listed-once", None, text)
            self.returned[entry.key] = entry.value
        self._request.cursor = page.next
        if page.next:
            self._send_request()
        else:
            self.outcome = OK


def check_page(
    world: Cluster,
    node: NodeNumber,
    request: ClientList,
    page: ListResult,
    began_us: int,
    level: Level,
) -> None:
    """Check a page at the instant that a node returns it, raising `Broken` on a violation."""
    world.watch.contact.on_response(began_us, request.deadline_us)
    span = request.span
    low, high = span.start, span.end
    if span.is_reverse:
        low = page.place or low
    else:
        high = page.place or high
    reported = {row.key: row for row in page.listed if not has_own_rules(row.key)}
    meant = [
        key
        for key in world.watch.all_keys()
        if low <= key and (not high or key < high)
        and has_head(key, span.head) and (not span.is_plain or is_plain(key))
    ]  # fmt: skip
    if foreign := reported.keys() - {*meant}:
        what = ", ".join(map(brief_key, sorted(foreign)))
        text = f"node {node} tells {what}, which nobody wrote, or which lies behind its place"
        world.watch.fail("11-listed-once", None, text)
    if request.what is ScanDetail.COUNT:
        return
    for key in meant:
        row = reported.get(key)
        if row is not None and (
            request.what is not ScanDetail.ITEMS or row.confidence == _SIBLINGS
        ):
            continue
        read = Read(key, began_us, r=request.r, value=None if row is None else row.value)
        read.level = level
        # Contexts are checked only for gets, so give this read one that passes.
        _, required = world.watch.of(key).before(began_us)
        read.context = Context(required.tops)
        _check(world, node, key, read)


def _check(world: Cluster, node: NodeNumber, key: StorageKey, read: Read) -> None:
    world.trace("listed", node, read)
    try:
        world.watch.answers.on_read(read)
    except AssertionError as broken:
        text = f"a page of node {node} is no better than a get may be: {broken}"
        world.watch.fail("11-listed-as-read", key, text)
