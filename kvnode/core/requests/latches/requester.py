"""Takes and releases the latches of this node's commands.

The latches of one command form a *hold*, which has a *part* for each chosen replica. The parts are
ordered by node number. All are first tried at once, and after a refusal they are taken in order.
Before that, a hold waits without any parts for its turn at its first latch (`KeyLines`).

Invariants:
- A part waits only while no later part is requested or granted, which rules out deadlock.
- A hold is granted only under the current topology, and with no part at a node that is down.
- A hold that reaches no majority is granted all the same, so both sides of a partition can write.
- A granted hold's `protection` shows whether a replica may have dropped a latch that it needs.
- A peer's leaf is compared only if it was taken while the key's whole majority was latched. An
  earlier holder could otherwise have written after it. That is certain only if the majority is
  this node and that peer, and this node has granted its part at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol, TypeAlias

from kvnode.core.base.leaf_match import PREFIX_SHIFT, LeafMatch
from kvnode.core.requests.latches.quorums import LatchQuorum, choose_quorum
from kvnode.core.requests.latches.table import EXCLUSIVE, LatchRequest, LatchTable, Modes
from kvnode.core.requests.quorum.own_copy import OwnCopy
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.topology import Topology
from kvproto.formats.token import TOKEN_BITS
from kvproto.policy.key_lines import SHARED_TURNS, KeyLines

PART_LATCHES_MAX = 4_096
"""The most latches in one request. More are divided into parts in the order of their names."""
_COMPARED_MAX = 1_024
"""A hold with more latches than this compares no leaves."""

Latch: TypeAlias = tuple[int, int]
"""A latch's name and mode."""
Wanted: TypeAlias = dict[str, Modes]
"""Latches by keyspace. The top bits of a latch's name are those of its key's token."""


def pin_of(name: int) -> int:
    """Return the latch that commands share to keep a key from eviction, if they take no turns."""
    return name ^ 1


def prefixes_of(request: LatchRequest) -> dict[int, None]:
    """Return the prefixes of a request's keys."""
    return {name >> PREFIX_SHIFT: None for name in request.modes}


class Grantor(Protocol):
    """A replica's table, or the link to it."""

    def request(self, request: LatchRequest) -> bool | None:
        """Return whether the request is granted, or None if the response comes later."""

    def release(self, request: LatchRequest) -> None:
        """Release or cancel a request."""


_Part: TypeAlias = tuple[int, Modes, bool]
"""A node, the latches to take there, and whether the previous part is at the same node."""


class Protection(Enum):
    """How sure a command can be that no other command has got its latches."""

    INTACT = auto()
    """Healthy replicas hold all the latches that the command can have."""
    DOUBTFUL = auto()
    """A replica is suspected or the topology has changed, and no replacement is granted yet."""
    BROKEN = auto()
    """A replica is down and no replacement is granted yet, or a missing majority has returned."""
    LOST = auto()
    """This process has stalled for so long that its peers may have dropped the latches."""


@dataclass(slots=True, eq=False)
class Hold:
    """The latches that one command holds or waits for."""

    wanted: Wanted
    overtakes: bool
    parts: list[_Part]
    sent: list[tuple[Grantor, LatchRequest]]
    """The requests for the first parts. The remaining parts are not requested at the moment."""
    on_granted: Callable[[], None] | None = None
    """The caller sets this if it has to wait. It must only schedule work."""
    is_granted: bool = False
    lacks_majority: bool = False
    """Whether it reached no majority when it was granted, or does so while it waits."""
    protection: Protection = Protection.INTACT
    on_protection: Callable[[Hold], None] | None = None
    """Gets the hold whenever `protection` has changed."""
    needed: tuple[list[_Part], bool] | None = None
    """Once a granted hold's replicas have changed, its new parts and whether they are too few."""
    has_lost_part: bool = False
    """Whether a replica that had granted a part is down, and has not been replaced."""
    is_outdated: bool = False
    """Whether the topology or a peer's state has changed since the parts were chosen."""
    is_everywhere: bool = False
    """Whether it needs every node at which a command can latch its keys, and not a majority."""
    needs_isolation: bool = False
    """Whether it needs a majority even in a keyspace whose commands are not isolated."""
    is_global: bool = False
    """Whether it needs a majority of all regions' replicas even in a `local` keyspace."""
    line: Latch | None = None
    """The latch in whose line it waits or has its turn."""
    awaits_turn: bool = False
    compares: bool = False
    """Whether its command has a use for `matches`."""
    compared: str = ""
    """The keyspace whose leaves the hold compares, or empty if it compares none."""
    candidates: dict[int, LeafMatch] = field(default_factory=dict)
    """By prefix, the matches that the peers' grants can confirm."""
    matches: dict[tuple[str, int], LeafMatch] = field(default_factory=dict)
    """The confirmed ones, by keyspace and prefix."""


class Latches:
    """A node's latch table, and the holds of its commands.

    Args:
        number: This node.
        topology: Returns the current topology.
        own_copy: Compares the peers' leaves with this node's.
    """

    def __init__(self, number: int, topology: Callable[[], Topology], own_copy: OwnCopy) -> None:
        self.table, self.own_copy = LatchTable(), own_copy
        self.holds: dict[Hold, None] = {}
        self.without_majority = 0
        """The number of holds that were granted by fewer than a majority of some key's replicas."""
        self._number, self._current_topology = number, topology
        self._grantors: dict[int, Grantor] = {number: self.table}
        self._suspects: set[int] = set()
        self._slow_peers: frozenset[int] = frozenset()
        self._unanswered: dict[int, tuple[Hold, LatchRequest]] = {}
        self._quorums: dict[tuple[str, int], LatchQuorum] = {}
        self._lines: KeyLines[Latch, Hold] = KeyLines(_turns_of)
        self._last_id = 0
        self.refresh()

    def acquire(
        self,
        wanted: Wanted,
        *,
        overtakes: bool = False,
        is_everywhere: bool = False,
        needs_isolation: bool = False,
        is_global: bool = False,
        compares: bool = False,
    ) -> Hold:
        """Begin to take latches.

        Args:
            wanted: The latches.
            overtakes: Whether the command holds others already.
            is_everywhere: As in `Hold`.
            needs_isolation: As in `Hold`. Such a hold compares no leaves.
            is_global: As in `Hold`. It needs `needs_isolation`.
            compares: Whether the command is going to read, and so wants `Hold.matches`.
        """
        hold = Hold(wanted, overtakes, [], [], is_everywhere=is_everywhere, awaits_turn=True)
        hold.needs_isolation, hold.is_global, hold.compares = needs_isolation, is_global, compares
        self.holds[hold] = None
        if wanted and not (overtakes or is_everywhere):
            hold.line = next(iter(next(iter(wanted.values())).items()), None)
        if hold.line is None or self._lines.join(hold.line, hold):
            self._begin(hold)
        return hold

    def release(self, hold: Hold) -> None:
        """Release a hold's latches, or stop waiting for them."""
        del self.holds[hold]
        self._stop_comparing(hold)
        self._withdraw(hold.sent)
        if hold.line is not None:
            following = self._lines.leave(hold.line, hold, gives_up=not hold.is_granted)
            if following is not None:
                self._begin(following)

    def involves(self, node: int) -> bool:
        """Return whether any command holds or waits for a latch at a node."""
        return any(part[0] == node for hold in self.holds for part in hold.parts)

    # ---- events ----------------------------------------------------------------------------

    def on_granted(self, request_id: int, leaves: Mapping[int, int] | None = None) -> None:
        """Handle a replica's grant, which may come with leaves by prefix.

        The grant of a request that was withdrawn is ignored.
        """
        if (found := self._unanswered.pop(request_id, None)) is not None:
            hold, request = found
            request.is_granted = True
            if leaves and hold.candidates:
                self._compare(hold, request, leaves)
            self._advance(hold)

    def on_refused(self, request_id: int) -> None:
        """Handle a replica's refusal of a request that does not wait."""
        if (found := self._unanswered.pop(request_id, None)) is not None:
            hold, request = found
            self._stop_comparing(hold)
            place = [each for _, each in hold.sent].index(request)
            hold.sent, later = hold.sent[:place], hold.sent[place + 1 :]
            self._withdraw(later)
            self._advance(hold)

    def on_peer_reachable(self, node: int, link: Grantor, *, is_suspect: bool) -> None:
        """Handle a peer that has come up, has become suspect, or is no longer suspect."""
        self._grantors[node] = link
        if is_suspect:
            self._suspects.add(node)
        else:
            self._suspects.discard(node)
        self.refresh()

    def on_slow_peers(self, peers: frozenset[int]) -> None:
        """Take latches at these peers only if a majority needs them."""
        if peers != self._slow_peers:
            self._slow_peers = peers
            self.refresh()

    def on_peer_down(self, node: int) -> None:
        """Replace the latches at a peer, which may have dropped them."""
        self._grantors.pop(node, None)
        self._suspects.discard(node)
        self.refresh()

    def on_stalled(self) -> None:
        """Give up the latches at all peers, which drop those of a node that falls silent."""
        for hold in self.holds:
            if any(grantor is not self.table for grantor, _ in hold.sent):
                _protect(hold, Protection.LOST)

    def refresh(self) -> None:
        """Choose the replicas of all holds again, because the topology or a peer has changed."""
        self._topology = topology = self._current_topology()
        self._shift = TOKEN_BITS - topology.partition_bits
        self._quorums.clear()
        self.own_copy.invalidate_all()  # A running command may have lost a latch.
        begun = [hold for hold in self.holds if not hold.awaits_turn]
        for hold in begun:  # This comes first, because changing one hold can advance another.
            hold.is_outdated = True
            self._stop_comparing(hold)
        for hold in sorted(begun, key=lambda hold: not hold.is_granted):
            self._advance(hold)

    # ---- taking the parts ------------------------------------------------------------------

    def _begin(self, hold: Hold) -> None:
        """Try all parts of a hold that has its turn."""
        if self._topology is not self._current_topology():
            self.refresh()
        parts, hold.lacks_majority = self._plan(hold, ())
        hold.parts, hold.awaits_turn = parts, False
        if hold.compares and len(hold.wanted) == 1 and not hold.needs_isolation:
            self._begin_comparing(hold)
        for part in parts:
            if part[2] or not self._request(hold, part, waits=part is parts[-1]):
                break
        self._advance(hold)

    def _advance(self, hold: Hold) -> None:
        """Wait for the first part that is missing, or grant the hold."""
        if hold.is_outdated:
            hold.is_outdated = False
            parts, lacks_majority = self._plan(hold, {node for node, _, _ in hold.parts})
            if hold.is_granted:
                hold.needed = parts, lacks_majority
                self._supplement(hold, parts)
            else:
                hold.lacks_majority = lacks_majority
                self._switch(hold, parts)
        if hold.is_granted:
            if hold.needed is not None:
                _protect(hold, self._protection_of(hold, *hold.needed))
            return
        sent = hold.sent
        for _, request in sent:
            if not request.is_granted:
                return
        while len(sent) < len(hold.parts):
            self._request(hold, hold.parts[len(sent)], waits=True)
            if not sent[-1][1].is_granted:
                return
        hold.is_granted = True
        self.without_majority += hold.lacks_majority
        if hold.on_granted is not None:
            hold.on_granted()

    def _switch(self, hold: Hold, parts: list[_Part]) -> None:
        """Give a waiting hold new parts, and keep those before the first difference."""
        kept = 0
        for old, new in zip(hold.parts, parts, strict=False):
            if old != new:
                break
            kept += 1
        hold.parts, hold.sent, dropped = parts, hold.sent[:kept], hold.sent[kept:]
        self._withdraw(dropped)

    def _supplement(self, hold: Hold, parts: list[_Part]) -> None:
        """Request the latches that a running command now lacks. It does not wait for them."""
        for place in reversed(range(len(hold.parts))):
            if hold.parts[place][0] not in self._grantors:
                del hold.parts[place]
                hold.has_lost_part = True
                self._withdraw([hold.sent.pop(place)])
        had = {(node, name) for node, modes, _ in hold.parts for name in modes}
        for node, modes, continues in parts:
            if lacking := {name: mode for name, mode in modes.items() if (node, name) not in had}:
                hold.parts.append((node, lacking, continues))
                self._request(hold, hold.parts[-1], waits=True)

    def _protection_of(self, hold: Hold, parts: list[_Part], lacks_majority: bool) -> Protection:
        """Compare the latches that a running command has with those that it needs now."""
        if hold.lacks_majority:
            return Protection.INTACT if lacks_majority else Protection.BROKEN
        granted = {
            (node, name)
            for (node, modes, _), (_, request) in zip(hold.parts, hold.sent, strict=True)
            if request.is_granted
            for name in modes
        }
        if lacks_majority or any((x, name) not in granted for x, each, _ in parts for name in each):
            return Protection.BROKEN if hold.has_lost_part else Protection.DOUBTFUL
        hold.has_lost_part = False
        is_healthy = self._suspects.isdisjoint(node for node, _, _ in parts)
        return Protection.INTACT if is_healthy else Protection.DOUBTFUL

    def _request(self, hold: Hold, part: _Part, *, waits: bool) -> bool:
        """Request a hold's next part. Return False if it is refused at once."""
        node, modes, continues = part
        self._last_id += 1
        number, overtakes = self._last_id, hold.overtakes or hold.is_granted or continues
        request = LatchRequest(number, modes, waits, overtakes, self.on_granted, hold.compared)
        grantor = self._grantors[node]
        if not (is_granted := grantor.request(request)):
            if grantor is self.table:
                self._stop_comparing(hold)
            if is_granted is False and not waits:
                return False
            self._unanswered[request.id] = hold, request
        hold.sent.append((grantor, request))
        return True

    def _withdraw(self, sent: list[tuple[Grantor, LatchRequest]]) -> None:
        """Release or cancel requests, and empty their list."""
        for _, request in sent:
            self._unanswered.pop(request.id, None)
        while sent:  # A release can call back, so these come last.
            grantor, request = sent.pop()
            grantor.release(request)

    # ---- comparing leaves ------------------------------------------------------------------

    def _begin_comparing(self, hold: Hold) -> None:
        ((keyspace, modes),) = hold.wanted.items()
        for name in modes if len(modes) <= _COMPARED_MAX else ():
            partner = self._quorums[keyspace, name >> self._shift].partner
            if partner and (prefix := name >> PREFIX_SHIFT) not in hold.candidates:
                hold.candidates[prefix] = self.own_copy.watch(prefix, partner)
                hold.compared = keyspace

    def _compare(self, hold: Hold, request: LatchRequest, leaves: Mapping[int, int]) -> None:
        for prefix in prefixes_of(request):
            match, leaf = hold.candidates.get(prefix), leaves.get(prefix)
            if match is not None and self.own_copy.is_equal(hold.compared, prefix, leaf):
                hold.matches[hold.compared, prefix] = match

    def _stop_comparing(self, hold: Hold) -> None:
        if hold.compared:
            for prefix in hold.candidates:
                self.own_copy.unwatch(prefix)
            hold.compared, hold.candidates, hold.matches = "", {}, {}

    # ---- choosing the parts ----------------------------------------------------------------

    def _plan(self, hold: Hold, in_use: Collection[int]) -> tuple[list[_Part], bool]:
        """Return the parts that a hold needs, and whether they fall short of a majority."""
        by_node: dict[int, Modes] = {}
        quorums = {} if in_use or hold.needs_isolation else self._quorums
        lacks_majority = False
        for keyspace, modes in hold.wanted.items():
            for name, mode in modes.items():
                place = keyspace, name >> self._shift
                if hold.is_everywhere:
                    quorum: LatchQuorum | None = self._everywhere(*place)
                else:
                    quorum = quorums.get(place)
                if quorum is None:
                    quorum = quorums[place] = self._quorum(*place, hold, in_use)
                lacks_majority |= quorum.lacks_majority
                for node in quorum.nodes:
                    if node in by_node:
                        by_node[node][name] = mode
                    else:
                        by_node[node] = {name: mode}
        return _in_order(by_node), lacks_majority

    def _quorum(
        self, name: str, partition: int, hold: Hold, in_use: Collection[int]
    ) -> LatchQuorum:
        # A transaction can create a keyspace by SELECT, which copies the settings of the default.
        topology = self._topology
        keyspace = topology.keyspace(name) or topology.keyspace(DEFAULT_KEYSPACE)
        if keyspace is None:
            return LatchQuorum((self._number,))
        if not (keyspace.isolate_commands or hold.needs_isolation):
            return LatchQuorum((self._number,))
        return choose_quorum(
            topology,
            keyspace,
            partition,
            self._number,
            self._grantors,
            suspects=self._suspects,
            slow=self._slow_peers,
            in_use=in_use,
            is_global=hold.is_global,
        )

    def _everywhere(self, name: str, partition: int) -> LatchQuorum:
        """Return the healthy replicas of all regions, or without isolation all healthy nodes."""
        topology, keyspace = self._topology, self._topology.keyspace(name)
        nodes = [node for node in self._grantors if node not in self._suspects]
        if keyspace is None:
            return LatchQuorum((self._number,))
        if keyspace.isolate_commands:
            holders = topology.holders(partition, keyspace.copies)
            nodes = [node for node in nodes if node in holders or node == self._number]
        return LatchQuorum(tuple(nodes))


def _protect(hold: Hold, protection: Protection) -> None:
    if hold.protection not in (protection, Protection.LOST):
        hold.protection = protection
        if hold.on_protection is not None:
            hold.on_protection(hold)


def _in_order(by_node: dict[int, Modes]) -> list[_Part]:
    """Return the parts in the one order that all nodes use."""
    parts = []
    for node in sorted(by_node):
        if len(modes := by_node[node]) <= PART_LATCHES_MAX:
            parts.append((node, modes, False))
            continue
        items = sorted(modes.items())
        for at in range(0, len(items), PART_LATCHES_MAX):
            parts.append((node, dict(items[at : at + PART_LATCHES_MAX]), at > 0))  # noqa: PERF401
    return parts


def _turns_of(latch: Latch) -> int:
    return 1 if latch[1] == EXCLUSIVE else SHARED_TURNS
