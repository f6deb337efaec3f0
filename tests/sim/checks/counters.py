"""Checks that each increment of a simulated counter is applied exactly once.

Each increment of a key adds a different power of four, so the base-4 digits of the total show how
often each was applied.

- 1-counted-once: a healed cluster counts every acknowledged increment, and none twice.
- 5-counts-are-whole: no response counts an increment twice, and each response includes the
  increments that were acknowledged before it began.

The rules for ordinary keys skip counters, because a counter's versions supersede each other by
their state (kvnode.core.versions.types.base), not by dots and timestamps.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from kvnode.core.keys import StorageKey
from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.checks.history import NOT_APPLIED, OK, Level
from tests.sim.world.keys import storage_key

if TYPE_CHECKING:
    from tests.sim.world.client import Client
    from tests.sim.world.cluster import Cluster

_MOST = 28
"""The maximum number of increments per key, so that the total fits in 63 bits."""
_BASE = 4


@dataclass(slots=True, eq=False)
class Added:
    """One increment, as its caller knows it."""

    by: int
    began_us: int
    ended_us: int = 0
    outcome: str | None = None
    level: Level = field(default_factory=Level)


@dataclass(slots=True)
class Counters:
    """All counters of one simulated cluster."""

    world: Cluster
    added: dict[tuple[str, str], list[Added]] = field(default_factory=dict)

    def add(
        self, client: Client, keyspace: str, key: str, *, at: int = 0, timeout_us: int
    ) -> Added:
        """Increment a counter through a client, unless the key has reached `_MOST` increments."""
        known = self.added.setdefault((keyspace, key), [])
        now_us = self.world.now_us
        one = Added(_BASE ** len(known), now_us)
        if len(known) >= _MOST:
            one.outcome = OK
            return one
        known.append(one)
        name = storage_key(keyspace, key.encode())
        one.level = self.world.watch.levels.begin(name, "", client.region)
        then = partial(self._ended, client)
        client.add(
            key.encode(), one.by, keyspace=keyspace, at=at or None, timeout_us=timeout_us, then=then
        )
        return one

    def _ended(
        self, client: Client, keyspace: str, key: str, by: int, outcome: str | None, number: bytes
    ) -> None:
        known = self.added[keyspace, key]
        one = next(each for each in known if each.by == by)
        one.outcome, one.ended_us = outcome, self.world.now_us
        one.level = client.level_at_end(one.level, one.began_us)
        if outcome != OK:
            return
        name = storage_key(keyspace, key.encode())
        self.world.watch.require(name, partial(self._check_answer, name, one, known, number))

    def _check_answer(
        self, name: StorageKey, one: Added, known: list[Added], number: bytes, granted: Granted
    ) -> Finding | None:
        for each in known:
            times = int(number) // each.by % _BASE
            is_before = each.outcome == OK and each.ended_us < one.began_us
            is_due = each is one or (is_before and not self._may_miss(name, one, each, granted))
            if times > 1 or (is_due and not times):
                return _miscounted("5-counts-are-whole", each, times, number)
        return None

    def _may_miss(self, name: StorageKey, one: Added, earlier: Added, granted: Granted) -> bool:
        """Return whether the answer to an increment may lack one that was acknowledged before."""
        world, watch = self.world, self.world.watch
        unproven_us = watch.unproven_us.get(world.partition_of(name), -1)
        is_unproven = unproven_us >= one.began_us and watch.contact.was_lost(one.began_us)
        # An increment is a write, and so does not look for the hints that a read would find.
        is_hinted = name in watch.hinted and (
            watch.contact.was_lost(one.began_us)
            or watch.contact.may_be_undelivered(earlier.began_us, earlier.ended_us, one.began_us)
        )
        is_small = any(2 * w <= n for n, _, w, _ in world.numbers_of(name))
        return (
            not watch.levels.sees(name, one.level, earlier.level)
            or (Excuse.SMALL_QUORUMS in granted and is_small)
            or (Excuse.SLOPPY_STALE_READ in granted and is_hinted)
            or (Excuse.EMPTY_REPLICA_ACK in granted and is_unproven)
            or watch.may_be_lost_since(name, earlier.began_us, granted)
        )

    def check(self, reader: Client) -> None:
        """Assert that each counter's total agrees with the outcomes that callers received."""
        for (keyspace, key), known in sorted(self.added.items()):
            name = storage_key(keyspace, key.encode())
            read = reader.get(key.encode(), keyspace=keyspace)
            if read.outcome != OK:
                self.world.fail(name, "a healed cluster gives no answer", name="8-healed-serves")
            rule = partial(self._check_total, name, known, read.value or b"0")
            self.world.watch.require(name, rule)

    def _check_total(
        self, name: StorageKey, known: list[Added], number: bytes, granted: Granted
    ) -> Finding | None:
        for one in known:
            times = int(number) // one.by % _BASE
            may_be_lost = self.world.watch.may_be_lost_since(name, one.began_us, granted)
            least = 1 if one.outcome == OK and not may_be_lost else 0
            most = 0 if one.outcome == NOT_APPLIED else 1
            if not least <= times <= most:
                return _miscounted("1-counted-once", one, times, number)
        return None


def _miscounted(invariant: str, one: Added, times: int, number: bytes) -> Finding:
    message = f"an increment that ended {one.outcome} counts {times} times in {number.decode()}"
    return Finding(invariant, f"{message}: {one}")
