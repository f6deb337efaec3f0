"""Runs the maintenance that a write has asked for, such as folding a counter's old writers.

A follow-up is a write that no client waits for. It may discard information, so it runs only on the
records of all n replicas, while every member is up and no data is moving. Otherwise it is dropped,
and a later write asks for it again. At most one is attempted every ten seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from kvnode.core.messages import ClientGet, ClientWrite, Instant
from kvnode.core.quorum.operations import Operations
from kvnode.core.quorum.read import Then
from kvnode.core.replica.replica import Replica
from kvnode.core.versions.dvvset import NOTHING_SEEN, Record
from kvnode.core.writes.operation import Operation, RemoteRecord

_INTERVAL_US = 10_000_000

Read = Callable[[ClientGet, Then], None]
"""Starts a quorum read whose result goes to a callback."""


class FollowUps:
    """Starts the follow-up operations of one node's writes."""

    __slots__ = ("_not_before", "_ops", "_read", "_replica", "_start", "pending")

    def __init__(
        self,
        ops: Operations,
        replica: Replica,
        *,
        read: Read,
        start: Callable[[int, Sequence[ClientWrite]], None],
    ) -> None:
        self._ops = ops
        self._replica = replica
        self._read = read
        self._start = start
        self._not_before = Instant(0)
        self.pending: ClientWrite | None = None
        """The follow-up that `run` will start. Writes can complete between turns, but reads cannot
        start there.
        """

    def request(self, after: ClientWrite, operation: Operation) -> None:
        """Queue a follow-up on the key of a completed write, unless one was attempted recently."""
        if self._ops.now >= self._not_before:
            self._not_before = until = Instant(self._ops.now + _INTERVAL_US)
            self.pending = after._replace(id=0, deadline_us=until, operation=operation, remote=None)

    def run(self) -> None:
        """Start the pending follow-up by reading all replicas."""
        write, self.pending = self.pending, None
        if write is not None and self._is_cluster_stable():
            n, deadline = write.keyspace.n, write.deadline_us
            get = ClientGet(0, write.key, write.keyspace, n, deadline, NOTHING_SEEN, b"", False)
            self._read(get, partial(self._on_read, write))

    def _on_read(self, write: ClientWrite, record: Record | None, is_complete: bool) -> None:
        has_same_n = self._ops.with_current_keyspace(write) is write
        if record is not None and is_complete and has_same_n and self._is_cluster_stable():
            # The result goes to this node under the id 0, which no operation has.
            write = write._replace(remote=RemoteRecord(record, is_complete))
            self._start(-self._replica.number, (write,))

    def _is_cluster_stable(self) -> bool:
        """Return whether no data is moving, and every member is up to deliver its hints."""
        topology = self._replica.topology
        return not (topology.transfers or topology.altering) and all(
            self._ops.is_healthy(each.number) for each in topology.members
        )
