"""Executes a plan's operations as calls of simulated clients.

- put, delete: a plain write, with only the session's context.
- get: a read.
- edit, erase: a read, then a put or delete with that read's context.
- put_over: a put with the context of the client's last read of the key, however old.
- add: a read, then a mergeable put of the union of the sets read plus one new element.
- incr: a counter increment.
- touch: a change of the value's expiry.
- list: a scan of the keyspace, or of the key's collection.
- consume: a consumer of the change feed, which runs until the plan ends.
- put_many, get_many: several keys in one call.

The conditional kinds are in tests/sim/workloads/conditional_workloads.py, and those for counters
that are cleaned up are in tests/sim/workloads/cleanup_workloads.py. Redis commands are in
tests/sim/workloads/typed_workloads.py, and the typed calls of the real client in
tests/sim/workloads/call_workloads.py.

No two operations write the same value. An operation that begins with a read ends if that read
fails. tests/sim/workloads/generate.py chooses the operations and their times.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from kvproto import kv_pb2
from tests.sim.checks.counters import Added, Counters
from tests.sim.checks.excuses import Finding, Granted
from tests.sim.checks.history import OK, Read, Touch, Write
from tests.sim.workloads.call_workloads import KIND as CALLS
from tests.sim.workloads.call_workloads import CallWorkloads
from tests.sim.workloads.cleanup_workloads import KINDS as CLEANUP_KINDS
from tests.sim.workloads.cleanup_workloads import CleanupWorkloads
from tests.sim.workloads.commit_workloads import KIND as COMMIT
from tests.sim.workloads.commit_workloads import CommitWorkloads
from tests.sim.workloads.conditional_workloads import KINDS as CONDITIONAL_KINDS
from tests.sim.workloads.conditional_workloads import ConditionalWorkloads
from tests.sim.workloads.feed_workloads import FeedWorkloads
from tests.sim.workloads.listing import Listing
from tests.sim.workloads.plan import Operation
from tests.sim.workloads.typed_workloads import KINDS as TYPED_KINDS
from tests.sim.workloads.typed_workloads import TypedWorkloads
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key
from tests.sim.world.touching import touch

_BETWEEN = b","


class Workloads:
    """Starts the operations of one run, and records their results."""

    def __init__(self, world: Cluster, clients: Sequence[Client]) -> None:
        self.clients = clients
        """The client for each index in the plan. The list's entries may be replaced during a
        run.
        """
        self.calls: list[tuple[Operation, Read | Write | Listing | Added | Touch]] = []
        """Every call in order. An operation that reads and then writes makes two."""
        self._world = world
        self.counters = Counters(world)
        self.conditional = ConditionalWorkloads(world, clients)
        self.cleanup = CleanupWorkloads(world, clients)
        self.typed = TypedWorkloads(world)
        self.commits = CommitWorkloads(world)
        self.callers = CallWorkloads(world)
        self.feed = FeedWorkloads(world, self.typed.histories)
        self._last_read: dict[tuple[int, str, str], Read] = {}

    def begin(self, item: Operation) -> None:
        """Begin an operation."""
        if item.kind in CONDITIONAL_KINDS:
            self.conditional.begin(item)
        elif item.kind in CLEANUP_KINDS:
            self.cleanup.begin(item)
        elif item.kind in TYPED_KINDS:
            self.typed.begin(item)
        elif item.kind == COMMIT:
            self.commits.begin(item)
        elif item.kind == CALLS:
            self.callers.begin(item)
        elif item.kind == "consume":
            self.feed.begin(item, self.clients[item.client].region)
        else:
            KINDS[item.kind](self, item)

    def are_over(self) -> bool:
        """Return whether every call has completed."""
        others = (self.cleanup, self.typed, self.commits, self.callers)
        if self.conditional.running or not all(each.are_over() for each in others):
            return False
        return all(call.outcome is not None for _, call in self.calls)

    def outcomes(self) -> Counter[str]:
        """Return the number of calls by kind and outcome."""
        plain = Counter(f"{item.kind} {call.outcome or 'unfinished'}" for item, call in self.calls)
        others = (self.cleanup, self.typed, self.commits, self.callers, self.feed)
        return sum((each.outcomes() for each in others), plain + self.conditional.outcomes)

    def check_sets(self, reader: Client) -> None:
        """Assert that a healed cluster has every acknowledged set element and increment.

        `reader` must be a fresh session.
        """
        self.counters.check(reader)
        sets: dict[tuple[str, str], list[tuple[str, Write]]] = {}
        for item, call in self.calls:
            if item.kind == "add" and isinstance(call, Write) and call.outcome == OK:
                sets.setdefault((item.keyspace, item.key), []).append((item.id, call))
        for (keyspace, key), items in sorted(sets.items()):
            name = storage_key(keyspace, key.encode())
            read = reader.get(key.encode(), keyspace=keyspace)
            if read.outcome != OK:
                self._world.fail(name, "a healed cluster gives no answer", name="8-healed-serves")
            self._world.watch.require(name, partial(self._check_set, items, _elements(read)))

    def _check_set(
        self, added: list[tuple[str, Write]], elements: set[bytes], granted: Granted
    ) -> Finding | None:
        missing = [
            element
            for element, write in added
            if element.encode() not in elements
            and not self._world.watch.may_be_lost(write, granted)
        ]
        message = f"acknowledged elements {missing} are not in {sorted(elements)}"
        return Finding("1-set-is-complete", message) if missing else None

    # ---- kinds -----------------------------------------------------------------------------

    def _put(self, item: Operation) -> None:
        self._write(item, item.value)

    def _put_many(self, item: Operation) -> None:
        def put() -> None:
            for number, one in enumerate(_each(item)):
                self._write(one, item.value + b"+%d" % number)

        self.clients[item.client].together(put)

    def _get_many(self, item: Operation) -> None:
        def get() -> None:
            for one in _each(item):
                self._get(one)

        self.clients[item.client].together(get)

    def _delete(self, item: Operation) -> None:
        self._write(item, None)

    def _get(self, item: Operation) -> None:
        self._read(item, lambda _: None)

    def _edit(self, item: Operation) -> None:
        self._read(item, lambda read: self._write(item, item.value, read))

    def _erase(self, item: Operation) -> None:
        self._read(item, lambda read: self._write(item, None, read))

    def _put_over(self, item: Operation) -> None:
        last = self._last_read.get((item.client, item.keyspace, item.key))
        if last is None:
            self._edit(item)
        else:
            self._write(item, item.value, last)

    def _incr(self, item: Operation) -> None:
        client, timeout_us = self.clients[item.client], 1_000 * item.timeout_ms
        one = self.counters.add(client, item.keyspace, item.key, at=item.at, timeout_us=timeout_us)
        self.calls.append((item, one))

    def _touch(self, item: Operation) -> None:
        one = touch(
            self.clients[item.client],
            item.key.encode(),
            item.ttl_ms,
            keyspace=item.keyspace,
            at=item.at or None,
            timeout_us=1_000 * item.timeout_ms,
            wait=False,
        )
        self.calls.append((item, one))

    def _add(self, item: Operation) -> None:
        def write(read: Read) -> None:
            union = _BETWEEN.join(sorted(_elements(read) | {item.id.encode()}))
            self._write(item, union, read, is_merged=True)

        self._read(item, write)

    def _list(self, item: Operation) -> None:
        chance = random.Random(f"{self._world.seed} what {item.id} asks for")
        collection, is_in_one, _ = item.key.partition("/")
        request = kv_pb2.ListRequest(
            keyspace=item.keyspace,
            collection=collection.encode() if is_in_one else b"",
            reverse=bool(is_in_one) and chance.random() < 0.5,
            limit=chance.choice((0, 0, 1, 3)),
            what=chance.choice((kv_pb2.LIST_KEYS, kv_pb2.LIST_ITEMS, kv_pb2.LIST_ITEMS)),
            r=item.r,
            consistency=item.consistency,
            region=self.clients[item.client].region,
        )
        listing = Listing(
            self._world, item.id, request, for_us=1_000 * item.timeout_ms, node=item.at
        )
        self.calls.append((item, listing))

    # ---- calls -----------------------------------------------------------------------------

    def _write(
        self,
        item: Operation,
        value: bytes | None,
        read: Read | None = None,
        *,
        is_merged: bool = False,
    ) -> None:
        write = self.clients[item.client].put(
            item.key.encode(),
            value,
            keyspace=item.keyspace,
            at=item.at or None,
            context=read,
            is_merged=is_merged,
            is_update=is_merged,
            w=item.w,
            consistency=item.consistency,
            ttl_ms=item.ttl_ms,
            timeout_us=1_000 * item.timeout_ms,
            wait=False,
        )
        self.calls.append((item, write))

    def _read(self, item: Operation, then: Callable[[Read], None]) -> None:
        read = self.clients[item.client].get(
            item.key.encode(),
            keyspace=item.keyspace,
            at=item.at or None,
            r=item.r,
            consistency=item.consistency,
            explain=item.explain,
            timeout_us=1_000 * item.timeout_ms,
            wait=False,
            then=partial(self._after_read, item, then),
        )
        self.calls.append((item, read))

    def _after_read(self, item: Operation, then: Callable[[Read], None], read: Read) -> None:
        if read.outcome == OK:
            self._last_read[item.client, item.keyspace, item.key] = read
            then(read)


def _each(item: Operation) -> list[Operation]:
    """Split a multi-key operation into one operation per key."""
    return [replace(item, key=key) for key in (item.key, *item.beside)]


def _elements(read: Read) -> set[bytes]:
    """Return the union of the sets in all siblings of a read."""
    values = [value for value in read.values if value]
    return {element for value in values for element in value.split(_BETWEEN)}


KINDS: dict[str, Callable[[Workloads, Operation], None]] = {
    "put": Workloads._put,
    "delete": Workloads._delete,
    "get": Workloads._get,
    "edit": Workloads._edit,
    "erase": Workloads._erase,
    "put_over": Workloads._put_over,
    "add": Workloads._add,
    "incr": Workloads._incr,
    "touch": Workloads._touch,
    "list": Workloads._list,
    "put_many": Workloads._put_many,
    "get_many": Workloads._get_many,
}
