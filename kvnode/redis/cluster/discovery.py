"""Decides which nodes are offered to Sentinel clients and cluster clients.

These clients ask a server where to send their commands, and ask again when a connection fails.
Any node serves any key, so the answer only spreads the load and avoids nodes that cannot serve.
Each node answers from its own failure detector, and the nodes need not agree.

Invariants:
- A node is offered only if it is in this node's region, connected and not suspected.
- A node that is cut off offers no node, so that the client asks the next one.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from kvnode.core.node import Node
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.ring.quorums import quorums
from kvnode.core.ring.scopes import node_scope
from kvnode.core.ring.topology import Member
from kvnode.redis.protocol.replies import CommandError

log = logging.getLogger(__name__)

USUAL_NAME = "mymaster"
"""The service name in most Sentinel set-ups. It is accepted in addition to the cluster's name."""
SWITCH_POLLS = 5
"""A member's loss is announced after this many polls in a row, because suspicion is often brief."""


class Health(Enum):
    """A member's state, as this node sees it."""

    UP = auto()
    SUSPECTED = auto()
    """The member is connected, but it is stopping, does not respond or cannot serve clients."""
    DOWN = auto()


class Endpoint(NamedTuple):
    """A member, in the terms of the Redis protocol."""

    id: str
    """40 hexadecimal digits. They are the same on every node, and survive restarts."""
    host: str
    """A host name or an IP address. An IPv6 address has no brackets."""
    port: int
    number: int
    is_self: bool
    stays: bool
    health: Health


class Discovery:
    """One node's view of the members that can serve Redis clients.

    Args:
        node: The node's core.
        why_closed: Returns why this node rejects all requests, or "" if it accepts them.
    """

    def __init__(self, node: Node, why_closed: Callable[[], str]) -> None:
        self._node = node
        self._why_closed = why_closed
        self._has_named_itself = self._has_withdrawn = False
        self._missed_polls: dict[tuple[str, int], int] = {}
        """For each address that was offered, the number of polls since then."""

    def service_names(self) -> list[str]:
        """Return the names under which Sentinel clients find the cluster."""
        return list(dict.fromkeys((self._node.topology.name, USUAL_NAME)))

    def members(self) -> list[Endpoint]:
        """Return the members in this node's region, ordered by number."""
        topology = self._node.topology
        region = node_scope(topology, self._node.number).region
        return [self.endpoint(member) for member in topology.members if member.region == region]

    def offered(self) -> list[Endpoint]:
        """Return the members that clients should use, ordered by number. There may be none.

        Members that are leaving the cluster are offered only if no other member is up.
        """
        if self._is_cut_off():
            return []
        up = [each for each in self.members() if each.health is Health.UP]
        return [each for each in up if each.stays] or up

    def require_offered(self, code: str = "ERR") -> list[Endpoint]:
        """Return `offered`, or raise a CommandError with this code if that is empty."""
        if offered := self.offered():
            return offered
        connected, members = len(self._connected()), len(self._node.topology.members)
        why = self._why_unable() or (
            f"this node reaches only {connected} of {members} nodes, itself included"
        )
        raise CommandError(f"{why}; ask another node", code)

    def choose_primary(self) -> Endpoint:
        """Return the node for a Sentinel client: this one, unless it is not offered.

        Raises:
            CommandError: No member is offered.
        """
        primary = self._primary_among(self.require_offered())
        self._has_named_itself |= primary.is_self
        return primary

    def announce_switches(self, publish: Callable[[bytes, bytes], int]) -> None:
        """Publish `+switch-master` on this node for each member that is no longer offered.

        Some clients, such as Jedis, listen to all sentinels and move only on this message. A node
        names itself as the successor, so that clients which listen only to their own node stay.
        """
        if not (offered := self.offered()):
            return
        new = self._primary_among(offered)
        missed = {address: polls + 1 for address, polls in self._missed_polls.items()}
        self._missed_polls = missed | {(each.host, each.port): 0 for each in offered}
        for (host, port), polls in list(self._missed_polls.items()):
            if polls == SWITCH_POLLS:
                del self._missed_polls[host, port]
                for name in self.service_names():
                    message = f"{name} {host} {port} {new.host} {new.port}"
                    if publish(b"+switch-master", message.encode()):
                        self._has_named_itself |= new.is_self

    def forget_offers(self) -> None:
        """Forget which members were offered, because no client listens for announcements."""
        self._missed_polls.clear()

    def check(self, end_connections: Callable[[], None]) -> None:
        """Close the connections once if this node has named itself, and is no longer offered.

        A Sentinel client asks again only when its connection closes. Otherwise it would keep
        receiving errors from a node that is cut off, while the other nodes could serve it.
        """
        if self._has_named_itself and not any(each.is_self for each in self.offered()):
            self._has_named_itself = False
            log.warning("redis_connections_closed note=Sentinel clients should use another node")
            end_connections()

    def withdraw(self) -> bool:
        """Stop offering this node. Return whether it has Sentinel clients that can move on."""
        had_clients, self._has_named_itself = self._has_named_itself, False
        self._has_withdrawn = True
        return had_clients and bool(self.offered())

    def endpoint(self, member: Member) -> Endpoint:
        """Describe a member."""
        host, _, port = member.address.rpartition(":")
        return Endpoint(
            id=self.id_of(member.number),
            host=host.strip("[]"),
            port=int(port),
            number=member.number,
            is_self=member.number == self._node.number,
            stays=member.stays,
            health=self._health(member.number),
        )

    def id_of(self, number: int) -> str:
        """Return the id by which Redis clients know the member with this number."""
        name = b"%b/%d" % (self._node.topology.cluster_id, number)
        return hashlib.blake2b(name, digest_size=20).hexdigest()

    def _primary_among(self, offered: list[Endpoint]) -> Endpoint:
        other = offered[self._node.number % len(offered)]
        return next((each for each in offered if each.is_self), other)

    def _health(self, number: int) -> Health:
        coordinator = self._node.coordinator
        if number == self._node.number:
            return Health.SUSPECTED if self._why_unable() else Health.UP
        if coordinator.can_coordinate(number):
            return Health.UP
        return Health.SUSPECTED if number in coordinator.reachable else Health.DOWN

    def _why_unable(self) -> str:
        stopping = "this node is stopping" if self._has_withdrawn else ""
        return self._why_closed() or stopping or self._node.why_clock_is_off

    def _is_cut_off(self) -> bool:
        """Return whether this node is in a minority that is too small for the default quorums.

        Suspected members count as connected, because suspicion is often brief.
        """
        topology, connected = self._node.topology, self._connected()
        if (keyspace := topology.keyspace(DEFAULT_KEYSPACE)) is None:
            return False
        scope = node_scope(topology, self._node.number)._replace(level=keyspace.consistency)
        return any(
            each.count(connected) < min(each.needed, len(each.nodes) // 2 + 1)
            for each in quorums(topology, [*topology.region_of], scope, max(keyspace.r, keyspace.w))
        )

    def _connected(self) -> set[int]:
        numbers = (member.number for member in self._node.topology.members)
        return {number for number in numbers if self._health(number) is not Health.DOWN}
