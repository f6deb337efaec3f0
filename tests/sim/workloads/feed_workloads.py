"""Simulated consumers of the change feed.

A consumer requests each page from a random node, so every fault also strikes between and during
pages. It starts again without a cursor when its cursor expires. The key of a "consume" operation is
the consumer's prefix. tests/sim/checks/feed_checks.py checks the pages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial

from kvnode.core.messages.events import ErrorCode, Failure, NodeNumber
from kvnode.core.messages.feed import ChangesRequest, ChangesResult
from tests.sim.checks.feed_checks import FeedView
from tests.sim.checks.healing import describe_differences, let_data_arrive, wait_until
from tests.sim.checks.typed_history import TypedHistory
from tests.sim.workloads.plan import Operation
from tests.sim.world.cluster import Cluster

_TIMEOUT_US = 2_000_000
"""The time that a call may take in addition to its wait."""
_RETRY_US = 100_000
_IDLE_US = 500_000
"""The longest pause after a call that found nothing."""
_ABSENCE_US = 5_000_000
"""The longest time for which a consumer that has crashed stays away."""


class Consumer:
    """One consumer, which makes one call at a time."""

    def __init__(self, world: Cluster, name: str, view: FeedView) -> None:
        self.view = view
        self.outcomes: Counter[str] = Counter()
        self.crash_share = 0.0
        """The fraction of pages after which the consumer crashes before it has saved the cursor."""
        self.is_following = False
        self.is_calling = False
        self._world = world
        self._chance = world.chance(f"consumer {name}")
        self._calls = 0

    def follow(self) -> None:
        """Request pages until `is_following` is cleared."""
        self.is_following = True
        self._continue(self._calls)

    def call(self, node: NodeNumber) -> None:
        """Request one page from a node."""
        world, request = self._world, self.view.request
        self._calls += 1
        self.is_calling = True
        end = partial(self._end, self._calls, world.now_us)
        front = world.front(node)
        if front is None or front.is_silent or front.is_closed:
            world.after(0, end, None)
            return
        timeout_us = request.wait_us + _TIMEOUT_US
        request = request._replace(id=self._calls, deadline_us=world.now_us + timeout_us)
        front.changes(request, partial(world.after, 0, end))
        world.after(timeout_us + _RETRY_US, end, None)

    def _continue(self, calls: int) -> None:
        if self.is_following and calls == self._calls and not self.is_calling:
            self.call(self._chance.choice(sorted(self._world.hosts)))

    def _end(self, call: int, began_us: int, page: ChangesResult | Failure | None) -> None:
        if call != self._calls or not self.is_calling:
            return
        self.is_calling = False
        if isinstance(page, ChangesResult):
            outcome = "caught up" if page.caught_up else "in snapshot" if page.in_snapshot else "ok"
            pause_us = self._apply(page, began_us)
        elif page is not None and page.code is ErrorCode.CURSOR_EXPIRED:
            outcome, pause_us = "expired", _RETRY_US
            self.view.on_expired(page)
        else:
            outcome, pause_us = "failed", _RETRY_US + self._chance.randrange(_IDLE_US)
            self.view.last_failure = page or self.view.last_failure
        self.outcomes[f"consume {outcome}"] += 1
        self._world.trace("consumed", outcome)
        self._world.after(pause_us, self._continue, call)

    def _apply(self, page: ChangesResult, began_us: int) -> int:
        """Apply a page, and return the pause before the next call."""
        self.outcomes.update(f"event {change.kind.name.lower()}" for change in page.changes)
        crashes = self._chance.random() < self.crash_share
        self.view.on_page(page, began_us, is_saved=not crashes)
        is_busy = page.changes or page.in_snapshot
        return self._chance.randrange(_ABSENCE_US if crashes else 5_000 if is_busy else _IDLE_US)


class FeedWorkloads:
    """Runs the consumers of one plan or history."""

    def __init__(self, world: Cluster, typed: Mapping[str, TypedHistory]) -> None:
        self.consumers: list[Consumer] = []
        self._world = world
        self._typed = typed

    def add(self, name: str, keyspace: str, **options) -> Consumer:
        """Add a consumer that makes no call yet. The options are fields of `ChangesRequest`."""
        request = ChangesRequest(0, self._world.topology.keyspace(keyspace), b"", 0, **options)
        view = FeedView(self._world, name, request, self._typed)
        self.consumers.append(Consumer(self._world, name, view))
        return self.consumers[-1]

    def begin(self, item: Operation, region: str) -> None:
        """Start a consumer with random options."""
        chance = self._world.chance(f"options of {item.id}")
        shards = chance.choice((1, 1, 1, 2, 3))
        consumer = self.add(
            item.id,
            item.keyspace,
            region=region,
            prefix=item.key.encode(),
            shard=(chance.randrange(shards), shards),
            snapshot=chance.random() < 0.75,
            limit=chance.choice((1, 3, 1_000, 1_000)),
            wait_us=chance.choice((0, 1_000_000, 3_000_000)),
        )
        consumer.crash_share = chance.choice((0.0, 0.0, 0.05))
        consumer.follow()

    def outcomes(self) -> Counter[str]:
        """Return the number of calls by outcome, and of events by kind."""
        return sum((consumer.outcomes for consumer in self.consumers), Counter())

    def check_healed(self) -> None:
        """Let the consumers of a healed cluster run until each equals the store, and stop them."""
        world = self._world
        if not self.consumers:
            return
        for consumer in self.consumers:
            consumer.crash_share = 0.0
            consumer.follow()
        let_data_arrive(world)
        wait_until(world, lambda: describe_differences(world, world.hosts), "8-owners-equal")
        equal_us = world.now_us
        for consumer in self.consumers:
            consumer.view.check_final(equal_us)
            consumer.is_following = False
        while any(consumer.is_calling for consumer in self.consumers):
            world.run(_RETRY_US)
