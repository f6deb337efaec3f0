"""One node without peers, and builders of the events that it receives."""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.core.messages.background import BackgroundResponses, ContactReport, ContactRequest
from kvnode.core.messages.events import (
    ClientOps,
    PeerClock,
    PeerRequests,
    PeerUp,
    SessionId,
)
from tests.support.core.host import Host
from tests.unit.core.builders import (
    NOW,
    WALL_MS,
    record,
    replica_write,
    topology,
    version,
)

ME = 1
SESSION = SessionId(3)


def single_node(members: int = 3, **options) -> Host:
    """Return node 1 of a cluster. The test plays the other members."""
    return Host(ME, topology(members), **options)


def link(host: Host, *peers: int) -> None:
    """Make peers reachable, and let each report that it holds no hints for the node."""
    for peer, messages in host.turn(*map(PeerUp, peers)).out.peers.items():
        requests = [each for each in messages if isinstance(each, ContactRequest)]
        host.turn(BackgroundResponses(peer, [ContactReport(x.id, 0, (ME,)) for x in requests]))


def clock(node: int, ahead_ms: int) -> PeerClock:
    return PeerClock(node, WALL_MS + ahead_ms, NOW)


def ops(*, gets: Sequence[object] = (), puts: Sequence[object] = ()) -> ClientOps:
    return ClientOps(SESSION, gets, puts)  # type: ignore[arg-type]


def writes(*names: str, sender: int = 2) -> PeerRequests:
    return PeerRequests(sender, writes=[replica_write(record(version(n)), n) for n in names])
