"""Finds out whether the other members reach this node, and whether they hold hints for it.

A node's own links show neither. A peer may still dial its old address, and it then keeps sending
this node's writes to fallback nodes. The node therefore requests a report from each peer that
becomes reachable, and repeats the request until the report shows nothing outstanding.

Until then the node is *behind*: its responses to reads count last. It is also behind while it
reaches no majority of its region, because its peers may notice the end of an outage before it does.

This is not a `Service`, because a failed job must not pause it.

Invariants:
- A member that no reachable peer can reach counts as dead, and is not awaited.
- A node that awaits nothing sends no requests.
"""

from __future__ import annotations

from kvnode.core.messages.background import ContactReport, ContactRequest
from kvnode.core.messages.events import NodeNumber, Outbox
from kvnode.core.replica.hints import Hints
from kvnode.core.replica.replica import Replica
from kvnode.core.requests.quorum.coordinator import Coordinator
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Ask, Sleep, Steps

_TIMEOUT_US = 2_000_000
_FIRST_PAUSE_US, _LONGEST_PAUSE_US = 20_000, 500_000
"""The pause between two requests to a peer doubles from the first value to the second."""
_PEERS_AT_FULL_RATE = 8
"""With more awaited peers than this, the pauses grow, so that the total rate stays the same."""
_LONGEST_BACKOFF_US = 30_000_000
"""The maximum time that a slow response adds to the next pause."""


class ContactCheck:
    """Requests the peers' reports about this node, and responds to their requests."""

    def __init__(
        self, runner: Runner, replica: Replica, coordinator: Coordinator, hints: Hints
    ) -> None:
        self._runner, self._replica, self._hints = runner, replica, hints
        self._coordinator = coordinator
        self._tasks: TaskGroup[NodeNumber] = TaskGroup(runner)
        self._awaited: dict[NodeNumber, ContactReport | None] = {}
        """The latest report, if any, of each reachable peer that has something outstanding."""
        self._update()

    @property
    def unconfirmed(self) -> list[NodeNumber]:
        """The reachable peers that have not confirmed that they reach this node."""
        own = self._replica.number
        return [peer for peer, it in self._awaited.items() if it is None or own not in it.healthy]

    @property
    def unreached(self) -> set[NodeNumber]:
        """The members that a peer reaches, but this node does not."""
        return set[NodeNumber]().union(*map(self._unreached, filter(None, self._awaited.values())))

    @property
    def pending_hints(self) -> dict[NodeNumber, int]:
        """The number of hints that each peer has yet to deliver to this node."""
        return {peer: it.hints for peer, it in self._awaited.items() if it and it.hints}

    def on_up(self, peer: NodeNumber) -> None:
        """Request a new report from a peer that has become reachable."""
        self._tasks.cancel(peer.__eq__)
        self._awaited[peer], self._replica.is_behind = None, True
        self._tasks.start(peer, self._await(peer))

    def on_down(self, peer: NodeNumber) -> None:
        """Stop waiting for a peer that has become unreachable."""
        self._awaited.pop(peer, None)
        self._tasks.cancel(peer.__eq__)
        self._update()

    def on_contact_lost(self) -> None:
        """Request new reports from all peers, which may have given this node up meanwhile."""
        for peer in sorted(self._coordinator.reachable):
            self.on_up(peer)

    def on_hint(self, peer: NodeNumber) -> None:
        """Handle the delivery of a hint, which reveals an outage that this node may have missed."""
        if peer not in self._awaited and peer in self._coordinator.reachable:
            self.on_up(peer)

    def on_topology(self) -> None:
        """Handle a change of the members."""
        self._update()

    def on_request(self, peer: NodeNumber, request: ContactRequest, out: Outbox) -> None:
        """Send a peer this node's report about it."""
        healthy = tuple(sorted(self._coordinator.reachable - self._coordinator.suspects))
        out.send(peer, ContactReport(request.id, self._hints.pending_for(peer), healthy))

    def _await(self, peer: NodeNumber) -> Steps[None]:
        pause_us = _FIRST_PAUSE_US
        while True:
            began = self._runner.tick.now
            responses = yield Ask({peer: ContactRequest(0)}, _TIMEOUT_US)
            self._awaited[peer] = report = responses.get(peer)
            if report is not None and self._is_clear(report):
                del self._awaited[peer]
            self._update()
            if peer not in self._awaited:
                return
            now = self._runner.tick.now
            yield Sleep(now + self._stretched(pause_us, response_us=now - began))
            pause_us = min(2 * pause_us, _LONGEST_PAUSE_US)

    def _stretched(self, pause_us: int, *, response_us: int) -> int:
        """Lengthen a pause if many peers are awaited, so that about one request is in flight.

        Overloaded nodes suspect each other, so their reports keep showing missing links. If a large
        cluster repeated its requests at a fixed rate, they would keep it overloaded.
        """
        crowding = len(self._awaited) // _PEERS_AT_FULL_RATE
        backoff_us = min(response_us * crowding * _PEERS_AT_FULL_RATE, _LONGEST_BACKOFF_US)
        return pause_us * (1 + crowding) + backoff_us

    def _update(self) -> None:
        topology, own = self._replica.topology, self._replica.number
        # A peer that reaches nobody cannot send hints, and must not slow down all other nodes.
        if any(it is None or it.hints or it.healthy for it in self._awaited.values()):
            self._replica.is_behind = True
            return
        region = topology.region_of.get(own)
        near = topology.active([x.number for x in topology.members if x.region == region])
        reached = len(self._coordinator.reachable.intersection(near)) + 1
        self._replica.is_behind = 2 * reached <= len(near)

    def _is_clear(self, report: ContactReport) -> bool:
        is_linked = self._replica.number in report.healthy and not self._unreached(report)
        return is_linked and not report.hints

    def _unreached(self, report: ContactReport) -> set[NodeNumber]:
        return {*report.healthy} - self._coordinator.reachable - {self._replica.number}
