"""Converts topologies to and from their protobuf messages.

Decoding inverts encoding. Fields added by a newer version are preserved when this version stores or
forwards a topology, even after it has changed that topology.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, TypeVar

from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.ring.topology import (
    DEFAULT_REGION,
    FIRST_EPOCH,
    AppliedChange,
    Consistency,
    DroppedKeyspace,
    Durability,
    Evict,
    JournalEnd,
    Keyspace,
    Member,
    MemberState,
    NodeId,
    OwnerTerm,
    Region,
    RegionState,
    ReplicationSettings,
    Resolve,
    TargetReplicas,
    Topology,
    Transfer,
    TransferStage,
)
from kvproto import kv_pb2

_Message = TypeVar("_Message", bound=Any)


class _Latest:
    """Caches the last encoded topology. Encoding is slow, and every stream sends the same one."""

    topology: Topology | None = None
    data = b""


def encode_topology(topology: Topology) -> kv_pb2.Topology:
    """Encode a topology, including the unknown fields of the message that it was decoded from."""
    if _Latest.topology is not topology:
        _Latest.data = _encoded(topology).SerializeToString()
        _Latest.topology = topology
    return kv_pb2.Topology.FromString(_Latest.data)


def encode_for_clients(topology: Topology) -> kv_pb2.Topology:
    """Encode a topology for clients, without the users."""
    message = encode_topology(topology)
    message.ClearField("users")
    return message


def _encoded(topology: Topology) -> kv_pb2.Topology:
    original = kv_pb2.Topology.FromString(topology.message)
    members = {member.number: member for member in original.members}
    keyspaces = {keyspace.name: keyspace for keyspace in original.keyspaces}
    known = kv_pb2.Topology(
        cluster_id=topology.cluster_id,
        name=topology.name,
        epoch=topology.epoch,
        partitions=topology.partitions,
        members=[
            _with_unknown_fields(_encode_member(m), members.get(m.number)) for m in topology.members
        ],
        keyspaces=[
            _with_unknown_fields(_encode_keyspace(k), keyspaces.get(k.name))
            for k in topology.keyspaces
        ],
        walk_length=len(topology.owner_numbers[0]),
        walk=[number for row in topology.owner_numbers for number in row],
        next_number=topology.next_number,
        dropped=[kv_pb2.DroppedKeyspace(**one._asdict()) for one in topology.dropped],
        made=[kv_pb2.TopologyChange(id=one.id, epoch=one.epoch) for one in topology.made],
        transfers=[
            kv_pb2.PartitionRow(
                partition=each.partition,
                owner=each.owners,
                stage=each.stage.value,
                since=each.since,
            )
            for each in topology.transfers
        ],
        goals=[
            kv_pb2.PartitionRow(partition=each.partition, owner=each.owners)
            for each in topology.goals
        ],
        terms=[kv_pb2.OwnerTerm(**term._asdict()) for term in topology.terms],
        departed=[kv_pb2.JournalEnd(**end._asdict()) for end in topology.departed],
        regions=[kv_pb2.Region(**region._asdict()) for region in topology.regions],
        founding_level=topology.founding_level,
        paused=topology.is_paused,
        conditional_writes=topology.has_conditional_writes,
        users=[encode_user(user) for user in topology.users],
    )
    return _with_unknown_fields(known, original)


def _with_unknown_fields(known: _Message, original: _Message | None) -> _Message:
    """Return `known` together with the fields of `original` that this version does not know."""
    if original is None:
        return known
    for each in original.DESCRIPTOR.fields:
        original.ClearField(each.name)
    original.MergeFrom(known)
    return original


def decode_topology(message: kv_pb2.Topology) -> Topology:
    """Decode a topology.

    Raises:
        ValueError, AssertionError: The message is not a valid topology.
    """
    width = message.walk_length
    walk = tuple(message.walk)
    if width < 1 or len(walk) != width * message.partitions:
        raise ValueError("the topology's preference lists do not match its number of partitions")
    if message.epoch < FIRST_EPOCH:
        raise ValueError(
            "the topology cannot be used, because its cluster has not bootstrapped yet"
        )
    return Topology(
        cluster_id=message.cluster_id,
        name=message.name,
        epoch=message.epoch,
        partitions=message.partitions,
        members=tuple(
            Member(
                id=NodeId(member.id),
                number=member.number,
                address=member.address,
                region=member.region or DEFAULT_REGION,
                rack=member.rack,
                weight=member.weight,
                state=MemberState(member.state),
                voter=member.voter,
                is_expelled=member.expelled,
            )
            for member in message.members
        ),
        next_number=message.next_number,
        keyspaces=tuple(_decode_keyspace(keyspace) for keyspace in message.keyspaces),
        owner_numbers=tuple(walk[at : at + width] for at in range(0, len(walk), width)),
        dropped=tuple(
            DroppedKeyspace(one.stored, one.n, one.epoch, one.flushed) for one in message.dropped
        ),
        made=tuple(AppliedChange(one.id, one.epoch) for one in message.made),
        transfers=tuple(
            Transfer(one.partition, tuple(one.owner), TransferStage(one.stage), one.since)
            for one in message.transfers
        ),
        goals=tuple(TargetReplicas(one.partition, tuple(one.owner)) for one in message.goals),
        terms=tuple(OwnerTerm(one.partition, one.owner, one.epoch) for one in message.terms),
        departed=tuple(
            JournalEnd(end.number, end.journal_id, end.position) for end in message.departed
        ),
        regions=tuple(
            Region(one.name, one.replicas, RegionState(one.state)) for one in message.regions
        ),
        founding_level=message.founding_level,
        is_paused=message.paused,
        has_conditional_writes=message.conditional_writes,
        users=tuple(decode_user(user) for user in message.users),
        message=message.SerializeToString(),
    )


def digest_of_owners(topology: Topology) -> int:
    """Return a non-zero 64-bit digest of the member ids, preference lists and replication factors.

    Costs 0.1 ms for 256 partitions.
    """
    names = [(member.number, member.id) for member in topology.members]
    copies = [(keyspace.name, keyspace.n) for keyspace in topology.keyspaces]
    original = repr((topology.owner_numbers, names, sorted(copies))).encode()
    return int.from_bytes(blake2b(original, digest_size=8).digest(), "little") or 1


def _encode_member(member: Member) -> kv_pb2.Member:
    return kv_pb2.Member(
        id=member.id,
        number=member.number,
        address=member.address,
        region="" if member.region == DEFAULT_REGION else member.region,
        rack=member.rack,
        weight=member.weight,
        state=member.state.value,
        voter=member.voter,
        expelled=member.is_expelled,
    )


def _encode_keyspace(keyspace: Keyspace) -> kv_pb2.Keyspace:
    return kv_pb2.Keyspace(
        name=keyspace.name,
        n=keyspace.n,
        r=keyspace.r,
        w=keyspace.w,
        consistency=_encode_level(keyspace.consistency),
        home=keyspace.home,
        sloppy=keyspace.sloppy,
        resolve=keyspace.resolve.value,
        ttl_ms=(keyspace.ttl_s or 0) * 1_000,
        durability=keyspace.durability.value,
        skip_isolation=not keyspace.isolate_commands,
        feed_s=keyspace.feed_s,
        feed_since=keyspace.feed_since,
        notify_keyspace_events=keyspace.notify_keyspace_events,
        max_bytes=keyspace.max_bytes,
        evict="" if keyspace.evict is Evict.NONE else keyspace.evict.value,
        life=keyspace.generation,
        flushed=keyspace.flushed,
        other=_encode_numbers(keyspace.other) if keyspace.other else None,
        stage=keyspace.stage.value if keyspace.stage else "",
        since=keyspace.since,
    )


def _decode_keyspace(message: kv_pb2.Keyspace) -> Keyspace:
    return Keyspace(
        name=message.name,
        n=message.n,
        r=message.r,
        w=message.w,
        consistency=Consistency(message.consistency or Consistency.GLOBAL),
        home=message.home,
        sloppy=message.sloppy,
        resolve=Resolve(message.resolve),
        ttl_s=message.ttl_ms // 1_000 or None,
        durability=Durability(message.durability),
        isolate_commands=not message.skip_isolation,
        feed_s=message.feed_s,
        feed_since=message.feed_since,
        notify_keyspace_events=message.notify_keyspace_events,
        max_bytes=message.max_bytes,
        evict=Evict(message.evict or Evict.NONE),
        generation=message.life,
        flushed=message.flushed,
        other=_decode_numbers(message.other) if message.HasField("other") else None,
        stage=TransferStage(message.stage) if message.stage else None,
        since=message.since,
    )


def _encode_level(level: Consistency) -> str:
    return "" if level is Consistency.GLOBAL else level.value


def _encode_numbers(numbers: ReplicationSettings) -> kv_pb2.KeyspaceNumbers:
    n, r, w, level = numbers
    return kv_pb2.KeyspaceNumbers(n=n, r=r, w=w, consistency=_encode_level(level))


def _decode_numbers(message: kv_pb2.KeyspaceNumbers) -> ReplicationSettings:
    level = Consistency(message.consistency or Consistency.GLOBAL)
    return ReplicationSettings(message.n, message.r, message.w, level)


def encode_user(user: User) -> kv_pb2.User:
    """Encode a user, including the password hash."""
    return kv_pb2.User(
        name=user.name,
        password=user.password,
        rights=[kv_pb2.Right(**right._asdict()) for right in user.rights],
        since=user.since,
    )


def decode_user(message: kv_pb2.User) -> User:
    """Decode a user. Raise ValueError if a role is unknown."""
    rights = decode_rights(message.rights)
    return User(name=message.name, password=message.password, rights=rights, since=message.since)


def decode_rights(messages: Iterable[kv_pb2.Right]) -> tuple[Right, ...]:
    """Decode a user's permissions. Raise ValueError if a role is unknown."""
    return tuple(Right(Role(one.role), one.keyspace, one.prefix) for one in messages)
