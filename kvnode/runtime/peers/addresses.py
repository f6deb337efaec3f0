"""Finds the peers whose addresses in the topology are out of date.

The members can agree on new addresses only once they reach each other. A node therefore also tries
the address that a peer has announced in its handshake, or else the one in its own cluster.toml.
Trying a wrong address is harmless, because a handshake names its receiver.

Invariants:
- The topology's address is tried first, so an outdated file never hides a node.
- Only an accepted handshake announces an address.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvnode.core.ring.racks import racks_after_moves
from kvnode.core.ring.topology import FIRST_EPOCH, Topology
from kvnode.runtime.settings.toml import address_fault
from kvproto import peer_pb2


def announced_address(hello: peer_pb2.Hello) -> str:
    """Return the address in the cluster.toml of a handshake's sender, or "" if it gives none."""
    return "" if not hello.address or address_fault(hello.address) else hello.address


class AddressBook:
    """The addresses that a node knows from other sources than the topology.

    Args:
        own_id: This node's id.
        configured: This node's address in its cluster.toml, and an address to try for each peer.
    """

    def __init__(self, own_id: str, configured: Mapping[str, str]) -> None:
        self._own_id = own_id
        self._latest = dict(configured)
        self.own = configured.get(own_id, "")
        """This node's address in its cluster.toml."""
        self.previous = ""
        """The value of `own` before the operator's last edit, until the cluster has registered that
        edit. It is empty for a new store, after a rollback, and for a store from before 0.6.0.
        """
        self.listed_by: dict[str, str] = {}
        """This node's address in each peer's topology, as of that peer's latest handshake."""

    def on_hello(self, hello: peer_pb2.Hello) -> None:
        """Record the addresses in an accepted handshake."""
        self.listed_by[hello.node] = hello.receiver_address
        if address := announced_address(hello):
            self._latest[hello.node] = address

    def is_unregistered(self, topology: Topology) -> bool:
        """Return whether this node has a new address that the topology does not list yet."""
        member = topology.member(self._own_id)
        return member is not None and self.own not in (self.previous, member.address)

    def candidates(self, node: str, listed: str) -> list[str]:
        """Return the addresses to try for a peer, given its address in the topology."""
        latest = self._latest.get(node, listed)
        return [listed] if latest == listed else [listed, latest]

    def new_racks(self, topology: Topology) -> dict[str, str]:
        """Return the racks that change with `moves`.

        The nodes that are about to make the same move between two hosts change their rack too, so
        that no replicas move when a whole machine gets a new address.
        """
        racks, moves = racks_after_moves(topology.members, self._latest), self.moves(topology)
        steps = {
            each.id: (each.rack, racks[each.id]) for each in topology.members if each.id in racks
        }
        due = {step for node, step in steps.items() if node in moves}
        return {node: racks[node] for node, step in steps.items() if step in due}

    def moves(self, topology: Topology) -> dict[str, str]:
        """Return the new address of this node, and of each member that has to make way for it.

        Addresses are unique in a topology, so nodes that trade them must move in one change.
        """
        occupants = {member.address.lower(): member.id for member in topology.members}
        moves: dict[str, str] = {}
        node = self._own_id
        while node in self._latest and node not in moves:
            moves[node] = self._latest[node]
            node = occupants.get(moves[node].lower(), "")
        if topology.epoch == FIRST_EPOCH:
            # This topology is from the file, which may list nodes where they have yet to move.
            moves |= {peer: self._latest[peer] for peer in self.listed_by if peer in self._latest}
        return moves
