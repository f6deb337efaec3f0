"""Builds a node's `LocalMember` without a server."""

from kvnode.runtime.peers.identity import NodeIdentity
from kvnode.runtime.peers.known_peers import KnownPeers
from kvnode.runtime.peers.local_member import LocalMember, on_loop
from tests.support.fakes.pump import FakePump


def blocking_sync(engine):
    """Return a `sync` for `LocalMember` that needs no storage thread."""
    return lambda position, _: engine.flush() >= position


def start_member(
    node,
    engine,
    incarnation=11,
    *,
    pump=None,
    sync=None,
    on_topology=lambda: None,
    later=on_loop,
    **identity_options,
) -> LocalMember:
    """Start an incarnation of a node on a store."""
    node_id = node.topology.by_number(node.number).id
    peers = KnownPeers(node, node_id, engine)
    peers.load()
    identity = NodeIdentity(node, node_id, engine, incarnation, **identity_options)
    identity.start_incarnation()
    return LocalMember(
        node,
        identity,
        peers,
        engine,
        pump or FakePump(),
        sync=sync or blocking_sync(engine),
        on_topology=on_topology,
        later=later,
    )
