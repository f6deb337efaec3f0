"""Counts a channel's subscribers on all nodes, unless the client adds up the nodes' counts itself.

A cluster client does that, and nothing in its request shows it. It has read the slot map, but over
another connection and from any node. The nodes therefore share the *origins* that have done so: an
IP address with a library's name. They remember an origin while it has a connection to any node.
"""

from __future__ import annotations

from hashlib import blake2b
from time import monotonic

from kvnode.redis.cluster.broker import Kind
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import Reply
from kvnode.redis.state.session import Host, Session
from kvnode.redis.typed.homes import call_peer, home_procedure

ORIGINS_MAX = 4_096
"""The most origins that a node remembers. A further one replaces the least recently seen."""
FORGET_S = 10.0
_RENEW_S = 2.0
_PEER_TIMEOUT_S = 2.0


def count_subscribers(session: Session, kind: Kind, channels: list[bytes]) -> Steps[list[int]]:
    """Return the number of each channel's subscribers. Nodes that do not respond are left out."""
    host, origin = session.host, _origin(session)
    totals = own = [host.broker.count(kind, channel) for channel in channels]
    if origin in host.cluster_clients.seen_at:
        return own
    for peer in _peers(host):
        arguments = [origin, b"%d" % kind, *channels]
        counts = yield from call_peer(host, peer, subscribers_here, arguments, _PEER_TIMEOUT_S)
        if counts == origin:
            return own
        if isinstance(counts, list):
            totals = [total + count for total, count in zip(totals, counts, strict=True)]
    return totals


def note_cluster_client(session: Session) -> None:
    """Remember that a connection has read the slot map."""
    _remember(session.host, [_origin(session)])


def renew_cluster_clients(host: Host) -> None:
    """Now and then, report the connected origins to all peers, and forget those that have left."""
    known, now = host.cluster_clients, monotonic()
    if not known.seen_at or now < known.renew_at:
        return
    known.renew_at = now + _RENEW_S
    if connected := sorted(known.seen_at.keys() & map(_origin, host.sessions.values())):
        _remember(host, connected)
        for peer in _peers(host):
            host.spawn(_report(host, peer, connected))
    known.seen_at = {origin: at for origin, at in known.seen_at.items() if now < at + FORGET_S}


@home_procedure(reads=True)
def subscribers_here(session: Session, _: bytes, arguments: list[bytes]) -> Steps[Reply]:
    """Return this node's counts, or else the origin if it is that of a cluster client."""
    yield from ()
    origin, kind = arguments[0], Kind(int(arguments[1]))
    if origin in session.host.cluster_clients.seen_at:
        return origin
    return [session.host.broker.count(kind, channel) for channel in arguments[2:]]


@home_procedure(reads=True)
def cluster_clients_seen(session: Session, _: bytes, origins: list[bytes]) -> Steps[Reply]:
    """Remember the origins of a peer's cluster clients."""
    yield from ()
    _remember(session.host, origins)
    return len(origins)


def _report(host: Host, peer: int, origins: list[bytes]) -> Steps[None]:
    yield from call_peer(host, peer, cluster_clients_seen, origins, _PEER_TIMEOUT_S)


def _remember(host: Host, origins: list[bytes]) -> None:
    seen_at, now = host.cluster_clients.seen_at, monotonic()
    for origin in origins:
        seen_at.pop(origin, None)
        seen_at[origin] = now
        if len(seen_at) > ORIGINS_MAX:
            del seen_at[next(iter(seen_at))]


def _origin(session: Session) -> bytes:
    address = session.client.address.rpartition(":")[0]
    return blake2b(f"{address} {session.library}".encode(), digest_size=8).digest()


def _peers(host: Host) -> list[int]:
    """Return the healthy peers."""
    node, members = host.node, host.node.topology.members
    others = [each.number for each in members if each.number != node.number]
    return list(filter(node.coordinator.is_healthy, others))
