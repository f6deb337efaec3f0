"""Records the events that one node observes, and merges the events of all nodes for the web UI.

The log compares the node's state with that of the previous poll, so it adds no work to requests.

Invariants:
- Each kind of event has its own limit, so a flapping peer cannot displace a topology change.
- Times travel as ages on the monotonic clock, so the nodes' clocks need not agree.
- A peer that this process has never reached causes no event, because it may still be starting.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from kvnode.core.messages.events import Instant, NodeNumber
from kvnode.core.node import Node
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import KEYSPACE_SETTINGS
from kvproto import page_pb2
from kvproto.text.formatting import count

_EVENTS_PER_KIND = 25
_SAME_EVENT_S = 10.0
"""The longest time between two nodes' observations of a peer that count as one event."""


class EventLog:
    """The recent events of one node, and the times at which it lost its peers."""

    def __init__(self, node: Node, node_id: str, now_us: Callable[[], Instant]) -> None:
        self._node = node
        self._id = node_id
        self._now_us = now_us
        self._topology = node.topology
        self._events: dict[str, deque[tuple[Instant, page_pb2.ObservedEvent]]] = defaultdict(
            lambda: deque(maxlen=_EVENTS_PER_KIND)
        )
        self._down_since: dict[NodeNumber, Instant] = {}
        self._ever_reached: set[NodeNumber] = set()
        self._delivered: dict[NodeNumber, int] = {}
        """For each peer, the total of delivered hints when its last handoff finished."""
        self._record("up", f"{node_id} started")

    def poll(self) -> None:
        """Record the changes since the previous poll."""
        if self._node.topology is not self._topology:
            self._apply_topology()
        for member in self._topology.members:
            if member.number != self._node.number:
                self._poll_link(member.number, member.id)
                self._poll_handoff(member.number, member.id)

    def report(self, work: page_pb2.Work) -> None:
        """Add the events and the current outages to a response."""
        self.poll()
        now = self._now_us()
        for events in self._events.values():
            for at, event in events:
                event.age_s = (now - at) / 1e6
                work.events.append(event)
        for peer, since in self._down_since.items():
            is_exact = peer in self._ever_reached
            work.outages.add(node=peer, seconds=(now - since) / 1e6, is_exact=is_exact)

    def _apply_topology(self) -> None:
        old, new = self._topology, self._node.topology
        self._topology = new
        for text in describe_changes(old, new):
            self._record("topology", text, old.epoch, new.epoch)
        for member in old.members:
            if new.by_number(member.number) is None:
                self._down_since.pop(member.number, None)
                self._delivered.pop(member.number, None)
                self._ever_reached.discard(member.number)

    def _poll_link(self, peer: NodeNumber, name: str) -> None:
        if peer in self._node.coordinator.reachable:
            if self._down_since.pop(peer, None) is not None and peer in self._ever_reached:
                self._record("up", f"{name} is up again")
            self._ever_reached.add(peer)
        elif peer not in self._down_since:
            self._down_since[peer] = self._now_us()
            if peer in self._ever_reached:
                self._record("down", f"{name} went down")

    def _poll_handoff(self, peer: NodeNumber, name: str) -> None:
        ledger = self._node.hints.ledgers.get(peer)
        if ledger is None or ledger.pending:
            return
        if hints := ledger.delivered - self._delivered.get(peer, 0):
            self._delivered[peer] = ledger.delivered
            self._record("handoff", f"{self._id} handed off {count(hints, 'hint')} to {name}")

    def _record(self, kind: str, text: str, old_epoch: int = 0, epoch: int = 0) -> None:
        event = page_pb2.ObservedEvent(kind=kind, text=text, old_epoch=old_epoch, epoch=epoch)
        self._events[kind].append((self._now_us(), event))


def merge_events(responses: Iterable[page_pb2.Work]) -> list[dict[str, Any]]:
    """Return the events as JSON, newest first, each with the time of its first observation."""
    observed = [(event, work.status.node) for work in responses for event in work.events]
    merged: list[tuple[page_pb2.ObservedEvent, list[str]]] = []
    by_text = defaultdict[str, list[tuple[page_pb2.ObservedEvent, list[str]]]](list)
    for event, observer in sorted(observed, key=lambda each: -each[0].age_s):
        for first, observers in reversed(by_text[event.text]):
            if observer not in observers and _is_same(first, event):
                observers.append(observer)
                break
        else:
            merged.append((event, [observer]))
            by_text[event.text].append(merged[-1])
    listed, kinds = [], Counter[str]()
    for event, observers in reversed(merged):
        kinds[event.kind] += 1
        if kinds[event.kind] <= _EVENTS_PER_KIND:
            age_s, seen_by = round(event.age_s, 1), sorted(observers)
            listed.append(
                {"kind": event.kind, "text": event.text, "age_s": age_s, "seen_by": seen_by}
            )
    return listed


def _is_same(first: page_pb2.ObservedEvent, later: page_pb2.ObservedEvent) -> bool:
    if first.epoch:
        # A node that was away learns of a topology change late, and may skip epochs.
        return max(first.old_epoch, later.old_epoch) < min(first.epoch, later.epoch)
    return first.age_s - later.age_s <= _SAME_EVENT_S


def describe_changes(old: Topology, new: Topology) -> Iterator[str]:
    """Yield one sentence for each change of the topology that matters to an operator.

    The many epochs that only advance a transfer produce no text. Users are never named, because the
    web UI requires no right to list them.
    """
    yield from _member_changes(old, new)
    yield from _keyspace_changes(old, new)
    if old.users != new.users:
        yield "Users or their rights changed"
    is_moving = bool(new.transfers or new.goals)
    if is_moving != bool(old.transfers or old.goals):
        yield "Rebalancing started" if is_moving else "Rebalancing finished"
    if old.is_paused != new.is_paused:
        yield "Rebalancing was paused" if new.is_paused else "Rebalancing was resumed"


def _member_changes(old: Topology, new: Topology) -> Iterator[str]:
    for member in old.members:
        if new.by_number(member.number) is None:
            yield f"{member.id} was removed"
    for member in new.members:
        before = old.by_number(member.number)
        if before is None:
            yield f"{member.id} was added"
        elif before.is_expelled != member.is_expelled:
            event = "expelled after a long absence" if member.is_expelled else "readmitted"
            yield f"{member.id} was {event}"
        elif changes := _changed(before, member, ("state", "address", "rack", "weight")):
            yield f"{member.id} changed: {changes}"


def _keyspace_changes(old: Topology, new: Topology) -> Iterator[str]:
    remaining = {each.name: each for each in old.keyspaces}
    for keyspace in new.keyspaces:
        before = remaining.pop(keyspace.name, None)
        if before is None or before.generation != keyspace.generation:
            action = "flushed" if before is not None and keyspace.flushed else "created"
            yield f"Keyspace {keyspace.name} was {action}"
        if before is not None and (changes := _changed(before, keyspace, KEYSPACE_SETTINGS)):
            yield f"Keyspace {keyspace.name} changed: {changes}"
    for name in remaining:
        yield f"Keyspace {name} was dropped"


def _changed(old: object, new: object, fields: tuple[str, ...]) -> str:
    values = ((name, getattr(old, name), getattr(new, name)) for name in fields)
    return ", ".join(f"{name} {_text(a)} → {_text(b)}" for name, a, b in values if a != b)


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return "none" if value in (None, "") else str(value)
