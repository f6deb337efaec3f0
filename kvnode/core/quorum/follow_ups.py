"""Runs follow-ups: maintenance writes that a client's write has triggered, such as compacting the
entries of a counter's old writers.

No client waits for a follow-up. It may discard information, so it runs only after reading all n
replicas, while every member is up and no data is moving. Otherwise it is dropped, and a later write
requests it again. At most one follow-up is attempted every ten seconds.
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
    """Starts the maintenance writes (follow-ups) that clients' writes trigger on this node."""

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
        """The maintenance write that `run` will start. It is deferred because the triggering write
        can complete between two iterations of the node's loop, where no read can start.
        """

    def request(self, after: ClientWrite, operation: Operation) -> None:
        """Queue a maintenance write for the key of the completed write `after`, unless another
        maintenance write was attempted in the last ten seconds.
        """
        if self._ops.now >= self._not_before:
            self._not_before = until = Instant(self._ops.now + _INTERVAL_US)
            self.pending = after._replace(id=0, deadline_us=until, operation=operation, remote=None)

    def run(self) -> None:
        """Start the pending maintenance write, whose first step is to read all replicas."""
        write, self.pending = self.pending, None
        if write is not None and self._is_cluster_stable():
            n, deadline = write.keyspace.n, write.deadline_us
            get = ClientGet(0, write.key, write.keyspace, n, deadline, NOTHING_SEEN, b"", False)
            self._read(get, partial(self._on_read, write))

    def _on_read(self, write: ClientWrite, record: Record | None, is_complete: bool) -> None:
        has_same_n = self._ops.with_current_keyspace(write) is write
        if record is not None and is_complete and has_same_n and self._is_cluster_stable():
            # No client awaits the result, so address it to this node under id 0. No operation has
            # that id, so the result is ignored.
            write = write._replace(remote=RemoteRecord(record, is_complete))
            self._start(-self._replica.number, (write,))

    def _is_cluster_stable(self) -> bool:
        """Return whether no data is moving and every member is up, and so able to deliver its
        hints.
        """
        topology = self._replica.topology
        return not (topology.transfers or topology.altering) and all(
            self._ops.is_healthy(each.number) for each in topology.members
        )
