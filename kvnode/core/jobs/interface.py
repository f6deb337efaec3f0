"""The interface through which a node drives each of its background jobs."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import ClassVar, NamedTuple

from kvnode.core.background_messages import (
    ExchangeRequest,
    ExchangeResponse,
    SettleRequest,
    SettleResponse,
)
from kvnode.core.jobs.failures import JobName
from kvnode.core.keys import Partition, StorageKey
from kvnode.core.messages import (
    Instant,
    NodeNumber,
    Outbox,
    ReplicaReadReply,
    ReplicaWriteReply,
    Scanned,
)


class Tick(NamedTuple):
    """What every step of a job needs to know about the current turn."""

    now: Instant
    wall_ms: int
    out: Outbox


class Conditions(NamedTuple):
    """The circumstances that decide how much timed work a job may do."""

    is_busy: bool
    """The node is serving clients, so jobs throttle themselves."""
    is_time_sure: bool
    """Other nodes confirm this node's clock. Irreversible work that depends on the time of day,
    such as reaping, waits until they do."""


class Job:
    """A background job. Each job overrides the handlers that concern it."""

    name: ClassVar[JobName]
    scan_prefixes: ClassVar[tuple[int, ...]] = ()
    """The top four bits of the ids of the job's scans."""
    request_prefixes: ClassVar[tuple[int, ...]] = ()
    """The top four bits of the ids of the replica reads and writes that the job sends."""

    def on_time(self, tick: Tick, conditions: Conditions) -> Instant | None:
        """Do the work that is due. Return when more will be due, or None if only events add any."""
        raise NotImplementedError

    def on_up(self, peer: NodeNumber, tick: Tick) -> None:
        """Handle a peer that has become reachable."""

    def on_down(self, peer: NodeNumber, tick: Tick) -> None:
        """Handle a peer that has become unreachable."""

    def on_topology(self, changed: Set[Partition], tick: Tick) -> None:
        """Handle a new topology, in which the `changed` partitions have different replicas."""

    def records_needed(self, event: Scanned) -> Sequence[StorageKey]:
        """Return the keys whose records must be loaded before `on_scanned` handles the event."""
        return ()

    def on_scanned(self, event: Scanned, tick: Tick) -> None:
        """Handle the result of one of the job's scans."""

    def on_request(
        self, sender: NodeNumber, request: ExchangeRequest | SettleRequest, tick: Tick
    ) -> None:
        """Handle a request from a peer's background job."""

    def on_response(
        self, sender: NodeNumber, response: ExchangeResponse | SettleResponse, tick: Tick
    ) -> None:
        """Handle a peer's response to one of the job's own requests."""

    def on_read_reply(self, sender: NodeNumber, reply: ReplicaReadReply, tick: Tick) -> None:
        """Handle a replica's reply to a read that the job sent."""

    def on_write_reply(self, sender: NodeNumber, reply: ReplicaWriteReply, tick: Tick) -> None:
        """Handle a replica's reply to a write that the job sent."""
