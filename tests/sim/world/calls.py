"""Tracks each operation of a simulated client, and reports its result to the checker.

Two invariants are checked here:
- 5-session-goes-on: a read covers everything that its session had seen when the read began.
- 5-direct-is-agreed: r replicas returned the same digest for a read that had no coordinator.

The session guarantees are described in docs/use/client.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from kvclient._routing.operation import Operation
from kvnode.core.base.batch import Family
from kvnode.core.messages.events import NodeNumber, SessionId
from kvnode.core.ring.topology import Resolve
from kvnode.core.versions.context import open_watermark
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context, Dot, covers, covers_all, join
from kvnode.core.versions.record import decode
from kvnode.core.versions.types.table import visible
from tests.sim.checks.checker import FAILED, OK, Read, Write
from tests.sim.checks.excuses import Excuse, Finding, Granted
from tests.sim.world.keys import has_own_rules, is_conditional, storage_key

if TYPE_CHECKING:
    from tests.sim.world.client import Client


class Call:
    """Receives the result of one client operation."""

    def __init__(self, client: Client, operation: Operation) -> None:
        self._client = client
        self._operation = operation

    def done(self) -> bool:
        return False

    def on_sent(self, node: NodeNumber, session: SessionId) -> None:
        """Handle an attempt being sent to a node."""

    def _opened(self, context: bytes) -> Context:
        key = storage_key(self._operation.keyspace, self._operation.key)
        return self._client.opened(key, context)


class Putting(Call):
    """A write in flight."""

    def __init__(self, client: Client, operation: Operation, write: Write) -> None:
        super().__init__(client, operation)
        self._write = write

    def on_sent(self, node: NodeNumber, session: SessionId) -> None:
        operation, write = self._operation, self._write
        write.attempts += 1
        if operation.write_id not in write.write_ids:
            write.write_ids.append(operation.write_id)
            write.stamps.append(operation.timestamp)
            self._client.cluster.watch.on_attempt(write)

    def on_acknowledged(self) -> None:
        """Handle an acknowledged attempt. The client may still repeat it with a new timestamp."""
        operation, write = self._operation, self._write
        if write.acked_us is None:
            write.acked_us = self._client.cluster.now_us
        write.may_lose = operation.newer != 0
        if not self._client.restamps:
            operation.newer = 0
        elif self._client.restamps_retries:
            operation.tries = 1

    def set_result(self, result: Operation, /) -> None:
        write, error = self._write, result.error
        if error is None:
            self._client.learn(write.key, self._opened(result.seen))
        write.outcome = OK if error is None else error.outcome
        write.level = self._client.level_at_end(write.level, write.began_us)
        write.ended_us = self._client.cluster.now_us
        self._client.cluster.trace("ended", self._client.number, write.outcome, write.value)
        self._client.cluster.watch.ended(write)


class Adding(Call):
    """An increment in flight."""

    def __init__(
        self, client: Client, operation: Operation, report: Callable[[str | None, bytes], None]
    ) -> None:
        super().__init__(client, operation)
        self._report = report

    def set_result(self, result: Operation, /) -> None:
        outcome = OK if result.error is None else result.error.outcome
        self._client.cluster.trace("ended", self._client.number, outcome, result.by)
        self._report(outcome, result.shown)


class Getting(Call):
    """A read in flight."""

    def __init__(
        self,
        client: Client,
        operation: Operation,
        read: Read,
        then: Callable[[Read], None] | None,
    ) -> None:
        super().__init__(client, operation)
        self._read = read
        self._then = then
        self._seen = client.seen.get(read.key, NOTHING_SEEN)

    def set_result(self, result: Operation, /) -> None:
        self._end(result)
        if self._then is not None:
            # Deferred, because the engine is in the middle of processing a frame.
            self._client.cluster.later(0, partial(self._then, self._read))

    def _end(self, result: Operation) -> None:
        read, client, error = self._read, self._client, result.error
        read.outcome = FAILED if error is not None else OK
        client.cluster.trace("ended", client.number, read.outcome, result.value)
        if error is not None:
            return
        client.answered = result
        read.level = client.level_at_end(read.level, read.began_us)
        self._check_agreed(result)
        read.context, read.shown = self._opened(result.seen), self._opened(result.shown)
        read.has_overflowed = client.session.may_have_dropped(result.keyspace, result.key)
        if result.watermark and self._has_skipped_a_gap(read.context, result.watermark):
            client.on_renounced(read.key, result.seen)
        read.reset_us = client.lost_us.get(read.key, -1)
        client.cluster.watch.require(read.key, partial(self._check_session, result.watermark))
        read.value = result.value
        siblings = dict(self._siblings(result))
        read.values = frozenset((result.value, *siblings.values()))
        if client.cluster.keyspace_of(read.key).resolve is not Resolve.SIBLINGS:
            read.hidden = frozenset(dot for dot in siblings if siblings[dot] != result.value)
        if result.detail is not None and result.detail.HasField("explain"):
            read.repaired = tuple(int(node[1:]) for node in result.detail.explain.repaired)
        client.learn(read.key, read.context)
        if not has_own_rules(read.key):
            client.cluster.watch.ended(read)
        elif is_conditional(read.key):
            client.cluster.watch.conditional.on_plain_read(read)

    def _has_skipped_a_gap(self, context: Context, watermark: bytes) -> bool:
        """Return whether a read lacks a write that its session has seen, because a replica has
        bridged the write's gap. That resets the session, so no node may still have the write.
        """
        cluster, marks = self._client.cluster, open_watermark(watermark)
        partition = cluster.partition_of(self._read.key)
        seen = (*(Dot(*entry) for entry in self._seen.vector.items()), *self._seen.dots)
        missing = [d for d in seen if d.counter <= marks.get(d.actor, 0) and not covers(context, d)]
        running = (host.incarnation for host in cluster.hosts.values() if host.incarnation)
        return any(
            clock.has_passed(partition, marks) and not clock.has_seen(partition, dot)
            for clock in (each.replica.node_clock for each in running)
            for dot in missing
        )

    def _siblings(self, result: Operation) -> Iterable[tuple[Dot, bytes | None]]:
        """Yield the dot and the value of each sibling that a read returned.

        A value that the response omitted because of its size is looked up by its write id.
        """
        for each in () if result.detail is None else result.detail.siblings:
            dot = Dot(each.actor, each.counter)
            if each.left_out:
                yield dot, self._client.cluster.watch.writes_by_id[each.write_id].value
            else:
                yield dot, None if each.tombstone else each.value

    def _check_agreed(self, result: Operation) -> None:
        """Assert that r replicas returned the same digest for a direct read."""
        digests = self._client.digests.pop(result.id, {})
        if not result.digest:
            return
        cluster, key = self._client.cluster, self._read.key
        r = self._read.r or min(numbers.r for numbers in cluster.numbers_of(key))
        alike = [node for node, digest in digests.items() if digest == result.digest]
        if len(alike) < r and not cluster.watch.levels.is_local_quorum(
            key, self._read.level, alike
        ):
            claim = f"{alike} alone hold {result.value!r}, which is read with r={r}"
            cluster.fail(key, claim, name="5-direct-is-agreed")

    def _check_session(self, watermark: bytes, granted: Granted) -> Finding | None:
        read = self._read
        if (
            self._goes_on(read.context, watermark)
            or (Excuse.SESSION_OVERFLOW in granted and read.has_overflowed)
            or (Excuse.SESSION_RESET in granted and read.reset_us >= read.began_us)
        ):
            return None
        return Finding("5-session-goes-on", "a read is older than what its session has seen")

    def _goes_on(self, context: Context, watermark: bytes) -> bool:
        """Return whether a response covers what the session had seen when the read began."""
        # The node has also verified the request's watermark, if only against its node clock.
        shown = join(context, Context(dict(open_watermark(watermark))))
        if covers_all(shown, self._seen):
            return True
        dots = [Dot(*entry) for entry in sorted(self._seen.vector.items())]
        missing = [dot for dot in (*dots, *sorted(self._seen.dots)) if not covers(shown, dot)]
        return all(map(self._may_be_reaped, missing))

    def _may_be_reaped(self, dot: Dot) -> bool:
        """Return whether a dot is in the node clock of every proven replica, as a reaped one is.

        A replica that has found a garbled record stays proven without its clock. It is left out
        only if another has a clock, and no replica stores the dot as a live value.
        """
        cluster, key = self._client.cluster, self._read.key
        partition = cluster.partition_of(key)
        proven = [
            host
            for host in map(cluster.hosts.get, cluster.owners(key))
            if host.incarnation and host.incarnation.replica.proofs.is_proven(partition)
        ]
        intact = [host for host in proven if not host.losses.has_garbled(partition)]
        stored = [host.disk.spaces.families[Family.RECORDS].get(key) for host in intact]
        is_live = any(
            version.dot == dot and not version.is_absence(cluster.wall_ms)
            for data in filter(None, stored)
            for version in visible(decode(key, data), cluster.wall_ms)
        )
        return all(
            host.incarnation.replica.node_clock.has_seen(partition, dot)
            for host in (intact if intact and not is_live else proven)
        )
