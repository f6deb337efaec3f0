"""Executes the operations on counters that are deleted, expire and are cleaned up.

- count: an increment, optionally with a TTL.
- count_get: a read.
- count_delete, count_reset: a delete, or a put of 0.
- count_expire: a touch.

tests/sim/checks/cleanup_checks.py judges the results.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from tests.sim.checks.cleanup_checks import Increment
from tests.sim.checks.healing import let_end, read_from_all, wait_until
from tests.sim.checks.history import OK, Read, Touch, Write
from tests.sim.workloads.cleanup_plans import TIMEOUT_MS
from tests.sim.workloads.plan import Operation
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster
from tests.sim.world.keys import storage_key
from tests.sim.world.touching import touch

KINDS = ("count", "count_get", "count_delete", "count_reset", "count_expire")

Call = Increment | Read | Touch | Write


class CleanupWorkloads:
    """Starts the operations of one run, and reports them to the checker."""

    def __init__(self, world: Cluster, clients: Sequence[Client]) -> None:
        self.calls: list[tuple[Operation, Call]] = []
        self._world = world
        self._clients = clients
        self._checks = world.watch.cleanup

    def begin(self, item: Operation, client: Client | None = None) -> Call:
        """Begin an operation, by default through the client that it names."""
        client, key = client or self._clients[item.client], item.key.encode()
        name = storage_key(item.keyspace, key)
        self._checks.track(name)
        how = {"keyspace": item.keyspace, "timeout_us": 1_000 * item.timeout_ms}
        routed = {**how, "at": item.at or None, "wait": False}
        call: Call
        match item.kind:
            case "count":
                call = one = self._checks.begin_increment(name)

                def ended(_keyspace: str, _key: str, _by: int, outcome: str, shown: bytes) -> None:
                    self._checks.end_increment(name, one, outcome, shown)

                client.add(key, one.by, ttl_ms=item.ttl_ms, then=ended, **how)
            case "count_get":
                call = client.get(key, then=self._checks.on_read, **routed)
            case "count_expire":
                call = touch(client, key, item.ttl_ms, **routed)
            case _:
                call = client.put(key, b"0" if item.kind == "count_reset" else None, **routed)
                self._checks.on_reset(call)
        self.calls.append((item, call))
        return call

    def are_over(self) -> bool:
        """Return whether every call has completed."""
        return all(call.outcome is not None for _, call in self.calls)

    def outcomes(self) -> Counter[str]:
        """Return the number of calls by kind and outcome, and of the nodes' cleanup steps."""
        calls = Counter(f"{item.kind} {call.outcome or 'unfinished'}" for item, call in self.calls)
        return calls + self._checks.events

    def check_healed(self, reader: Client) -> None:
        """Check a healed cluster's counters, then increment each through its first client again.

        That client may still remember a total from before the counter was reaped.
        """
        self._check_clean(reader)
        for item in self._first_increments():
            self.begin(replace(item, ttl_ms=0, timeout_ms=TIMEOUT_MS))
        let_end(self._world, self.are_over)
        self._check_clean(reader)

    def _first_increments(self) -> list[Operation]:
        found = (item for item, _ in reversed(self.calls) if item.kind == "count")
        return [*{(item.keyspace, item.key): item for item in found}.values()]

    def _check_clean(self, reader: Client) -> None:
        world, checks = self._world, self._checks
        wait_until(world, checks.describe_remains, "13-nothing-remains")
        wait_until(world, checks.describe_writers, "13-writers-are-folded")
        world.watch.excuses.judge(checks.find_remains)  # counts the excuses that were needed
        for keyspace, key in sorted({(item.keyspace, item.key) for item, _ in self.calls}):
            read = read_from_all(world, reader, keyspace, key.encode())
            if read.outcome != OK:
                world.fail(read.key, "a healed cluster gives no answer", name="8-healed-serves")
            checks.on_read(read)
