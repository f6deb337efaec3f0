"""Opens a node's store as a starting node does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.core.ring.topology import FIRST_EPOCH
from kvnode.lifecycle.cluster_key import create, load
from kvnode.lifecycle.opening import OpenedStore, open_node
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.settings import config
from kvnode.runtime.topology_codec import encode_topology
from kvnode.storage.data_directory import DataDirectory
from kvproto import peer_pb2
from tests.support.fakes.pump import FakePump
from tests.support.members import blocking_sync

BORN = config.default_config(4, 7001)


def open_in(directory: Path, settings: config.ClusterConfig = BORN) -> OpenedStore:
    directory.mkdir(exist_ok=True)
    birth = load(directory) if (directory / "cluster.key").exists() else create(directory)
    folder = DataDirectory.open(directory / "n1", cluster_id=birth.cluster_id.hex(), node_id="n1")
    try:
        return open_node(
            node_id="n1",
            config=settings,
            cluster_key=birth,
            folder=folder,
            incarnation=7,
            sync_journal=None,
            is_restored=False,
            report=[].append,
        )
    finally:
        folder.close()


def member_of(opened: OpenedStore) -> LocalMember:
    parts = opened.node, opened.identity, opened.peers, opened.engine, FakePump()
    return LocalMember(*parts, sync=blocking_sync(opened.engine), on_topology=lambda: None)


def found(opened: OpenedStore) -> OpenedStore:
    """Send the node the first topology from all its peers, as if the cluster had bootstrapped."""
    founded = replace(opened.node.topology, epoch=FIRST_EPOCH)
    local = member_of(opened)
    for peer in founded.members[1:]:
        frame = peer_pb2.PeerFrame(topology=encode_topology(founded))
        frame.hello.node = peer.id
        local.headers.take(frame)
    return opened


def hold_something(opened: OpenedStore) -> None:
    found(opened)
    batch = WriteBatch()
    batch.put(Family.RECORDS, encode_key("default", b"k"), b"1")
    opened.engine.write(batch)
    opened.engine.close()
