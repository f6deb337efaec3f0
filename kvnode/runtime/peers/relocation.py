"""Registers a node's new address in the topology, after the operator has edited its cluster.toml.

Clients find the nodes through the topology, so it is not enough that the peers have found each
other (kvnode.runtime.peers.addresses).

Invariants:
- A node proposes an address only after it has reached itself there.
- Only an edit moves a node. An unchanged file never undoes `kvnode set --address`. If the store
  cannot show whether the file was edited, the node moves only if its listed address fails.
- A rack that is named after its node's host follows the node (kvnode.core.ring.racks).
- A copy of a running node moves nothing, because the voters reject its connections.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from hashlib import blake2b

from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.messages.events import Instant
from kvnode.core.ring.changes import SetNode
from kvnode.core.ring.topology import FIRST_EPOCH, NodeId
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.pump import Pump

log = logging.getLogger(__name__)

ProbeAddress = Callable[[str, NodeId, Callable[[int], None]], None]
"""Passes the incarnation of a node that answers at an address, or 0, to its last argument."""

_AGREEMENT_US = 5_000_000
_RETRY_US = 1_000_000


class Relocator:
    """Proposes this node's new address until the topology lists it.

    Args:
        local: This node as a member of its cluster.
        pump: Runs the proposal, and provides the clock.
        probe: Finds out which process answers at an address.
    """

    def __init__(self, local: LocalMember, pump: Pump, probe: ProbeAddress) -> None:
        self._local = local
        self._book = local.identity.addresses
        self._pump = pump
        self._probe = probe
        self._is_started = self._is_busy = False
        self._retry_at = 0
        self._logged_why = ""

    def start(self) -> None:
        """Allow attempts. The node must be listening, or it would not find itself anywhere."""
        self._is_started = True

    def poll(self) -> None:
        """Start the next attempt, if the address has yet to be registered."""
        book, topology = self._book, self._local.topology
        if book.own == book.previous or self._is_busy or topology.is_planned:
            return
        member = topology.member(self._local.id)
        if member is None or not self._is_started or self._pump.clock.now_us() < self._retry_at:
            return
        if member.address != book.own:
            if book.previous:
                self._check(book.own, self._on_new_address_checked)
            elif member.votes:
                self._check(member.address, self._on_listed_address_checked)
            else:  # The operator has just chosen the listed address, with `kvnode add`.
                self._local.remember_address()
        elif not book.previous:
            # Until the node has caught up, a newer topology may still list another address.
            if self._local.node.replica.is_proven:
                self._local.remember_address()
        elif topology.epoch > FIRST_EPOCH:
            self._local.remember_address()
        elif len(book.listed_by) >= len(topology.members) - 1:
            # In the first epoch, each node lists the addresses of the file with which it started.
            if book.previous in book.listed_by.values():
                self._check(book.own, self._on_new_address_checked)
            else:
                self._local.remember_address()

    def _check(self, address: str, then: Callable[[bool], None]) -> None:
        """Call `then` with whether this process answers at an address."""
        self._is_busy, local = True, self._local
        self._probe(address, local.id, lambda alive: then(alive == local.identity.incarnation))

    def _on_listed_address_checked(self, is_here: bool) -> None:
        if is_here:
            self._is_busy = False
            self._local.remember_address()
        else:
            self._check(self._book.own, self._on_new_address_checked)

    def _on_new_address_checked(self, is_here: bool) -> None:
        if not is_here:
            self._retry("this node cannot reach itself at that address")
            return
        topology = self._local.topology
        moves, racks = self._book.moves(topology), self._book.new_racks(topology)
        changes = tuple(
            SetNode(node, moves.get(node), racks.get(node)) for node in sorted(moves | racks)
        )
        # Nodes that trade addresses derive the same id, so that their change is made once.
        change_id = blake2b(repr((topology.epoch, changes)).encode(), digest_size=16).digest()
        ends_at = Instant(self._pump.clock.now_us() + _AGREEMENT_US)
        self._local.node.propose(Proposal(change_id, changes, ends_at, self._on_outcome))
        self._pump.wake()

    def _on_outcome(self, outcome: ProposalOutcome) -> None:
        if outcome.result is ProposalResult.MADE:
            self._is_busy = False
            log.info("address_changed address=%s epoch=%d", self._book.own, outcome.epoch)
        elif outcome.result is ProposalResult.IMPOSSIBLE:
            self._retry(outcome.why)
        else:
            self._retry("too few members have agreed so far: start the other nodes")

    def _retry(self, why: str) -> None:
        self._is_busy, self._retry_at = False, self._pump.clock.now_us() + _RETRY_US
        if why != self._logged_why:
            self._logged_why = why
            log.warning("address_waits address=%s why=%s", self._book.own, why)
