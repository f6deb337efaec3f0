"""Converts the `Topology` and `Status` messages to the client's own types."""

from __future__ import annotations

from kvclient._routing.router import DEFAULT_REGION, KeyspaceSettings, Member, Region, Topology
from kvclient.results import Status
from kvproto import kv_pb2 as pb
from kvproto.policy.usage import node_usage
from kvproto.text.url import ForwardedSeeds


def as_reached(message: pb.Topology, seeds: tuple[str, ...]) -> pb.Topology:
    """Return a topology with the addresses at which a client with these seeds reaches the nodes."""
    if not isinstance(seeds, ForwardedSeeds):
        return message
    translated = pb.Topology()
    translated.CopyFrom(message)
    for member in translated.members:
        member.address = seeds.address_of.get(member.id, member.address)
    return translated


def topology_of(message: pb.Topology) -> Topology:
    """Convert a `Topology` message for routing, or raise ValueError if it is inconsistent."""
    partitions, length = message.partitions, message.walk_length
    if partitions < 1 or partitions & (partitions - 1):
        raise ValueError(f"the number of partitions must be a power of two, got {partitions}")
    walk = list(message.walk)
    if len(walk) != partitions * length:
        raise ValueError(
            f"the preference lists have {len(walk)} entries, expected {length} for each of "
            f"{partitions} partitions"
        )
    return Topology(
        cluster_id=message.cluster_id,
        name=message.name,
        epoch=message.epoch,
        partitions=partitions,
        members=tuple(
            Member(m.id, m.number, m.address, m.rack, m.weight, m.state, m.region or DEFAULT_REGION)
            for m in message.members
        ),
        keyspaces={keyspace.name: _settings(keyspace) for keyspace in message.keyspaces},
        regions=tuple(Region(each.name, each.replicas, each.state) for each in message.regions),
        generations={keyspace.name: keyspace.life + 1 for keyspace in message.keyspaces},
        walks=tuple(tuple(walk[start : start + length]) for start in range(0, len(walk), length))
        if length
        else (),
    )


def _settings(keyspace: pb.Keyspace) -> KeyspaceSettings:
    return KeyspaceSettings(
        keyspace.name,
        keyspace.n,
        keyspace.r,
        keyspace.w,
        is_sloppy=keyspace.sloppy,
        resolve=keyspace.resolve,
        ttl_ms=keyspace.ttl_ms,
        durability=keyspace.durability,
        isolate_commands=not keyspace.skip_isolation,
        feed_s=keyspace.feed_s,
        notify_keyspace_events=keyspace.notify_keyspace_events,
        max_bytes=keyspace.max_bytes,
        evict=keyspace.evict or "none",
        consistency=keyspace.consistency or "global",
        home=keyspace.home,
    )


def status_of(status: pb.Status) -> Status:
    """Convert a protobuf `Status` to the client's `Status`."""
    return Status(
        status.node,
        status.cluster,
        status.address,
        status.epoch,
        status.state,
        status.incarnation,
        status.pid,
        status.version,
        status.records,
        status.bytes,
        status.open_conflicts,
        {peer.node: peer.state for peer in status.peers},
        status.hlc,
        status.wall_ms,
        status.pending_hints,
        status.unproven_partitions,
        node_usage(status),
    )
