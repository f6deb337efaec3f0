"""Detects before a scan that it cannot succeed, because too many replicas are down.

A scan retries each page until its timeout, so without this check `count` and `backup` would report
a lost quorum only after half a minute. The check fails only when the case is clear. While data is
moving, at the level `local`, or if the nodes disagree, the scan itself decides.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.common_flags import DefaultTimeout
from kvproto import kv_pb2
from kvproto.token import partition_of, token


def why_unreadable(
    arguments: Arguments,
    keyspaces: Iterable[str],
    *,
    r: int | None = None,
    collection: bytes | None = None,
) -> dict[str, str]:
    """Return the keyspaces that lack a read quorum, each with the reason.

    If the user has passed --timeout, nothing is returned, so that the scan waits for that long.

    Args:
        arguments: The command's arguments, which select the cluster.
        keyspaces: The names of the keyspaces to check. Unknown names are ignored.
        r: The number of replicas that must answer. Defaults to each keyspace's r.
        collection: Check only the partition of this collection.
    """
    if not isinstance(arguments.timeout, DefaultTimeout):
        return {}
    seeds = admin_rpc.statuses(target.addresses_of(arguments))
    if not (down := _down(seeds.values())):
        return {}
    topology = admin_rpc.topology(at for at, status in seeds.items() if not isinstance(status, str))
    if topology is None or topology.transfers or topology.goals:
        return {}
    names = [*keyspaces]

    def reasons(down: set[str]) -> dict[str, str]:
        chosen = (keyspace for keyspace in topology.keyspaces if keyspace.name in names)
        found = {}
        for each in chosen:
            is_regional = len(topology.regions) > 1
            level = (arguments.consistency or each.consistency) if is_regional else "global"
            if level == "each":
                found[each.name] = "" if collection else _missing_region(topology, down)
            elif level != "local":
                found[each.name] = _reason(topology, each, down, r, collection)
        return {name: reason for name, reason in found.items() if reason}

    if not reasons(down):
        return {}
    # The seeds may be the nodes that are cut off, so all members must agree.
    members = admin_rpc.statuses(member.address for member in topology.members)
    return reasons(_down(members.values()))


def _down(responses: Iterable[kv_pb2.Status | str]) -> set[str]:
    """Return the nodes that have not responded, and that every responding node considers down."""
    statuses = [response for response in responses if not isinstance(response, str)]
    peers = [peer for status in statuses for peer in status.peers]
    alive = {status.node for status in statuses}
    alive |= {peer.node for peer in peers if peer.state != "down"}
    return {peer.node for peer in peers} - alive


def _missing_region(topology: kv_pb2.Topology, down: set[str]) -> str:
    """Return why a scan at the level `each` fails without the nodes in `down`, or ""."""
    length = topology.walk_length
    lists = [topology.walk[at : at + length] for at in range(0, len(topology.walk), length)]
    for region in topology.regions:
        members = [each for each in topology.members if (each.region or "default") == region.name]
        up = {each.number for each in members if each.id not in down}
        least = min(len(up.intersection(each)) for each in lists)
        if region.state == "joined" and 2 * least <= region.replicas:
            return (
                f"region {region.name!r} has no read quorum (down: {', '.join(sorted(down))}); "
                "start the nodes, or pass --consistency global, or --consistency local --region "
                "NAME, both of which can miss recent writes"
            )
    return ""


def _reason(
    topology: kv_pb2.Topology,
    keyspace: kv_pb2.Keyspace,
    down: set[str],
    r: int | None,
    collection: bytes | None,
) -> str:
    """Return why a keyspace cannot be scanned without the nodes in `down`, or "" if it can."""
    r = r or keyspace.r
    if r > keyspace.n or keyspace.HasField("other"):
        return ""  # The nodes reject that r, or n and r are changing.
    partitions: Iterable[int] = range(topology.partitions)
    if collection is not None:
        bits = topology.partitions.bit_length() - 1
        partitions = [partition_of(token(keyspace.name, collection), bits)]
    up = {member.number for member in topology.members if member.id not in down}
    starts = (partition * topology.walk_length for partition in partitions)
    reachable = [len(up.intersection(topology.walk[at : at + keyspace.n])) for at in starts]
    if not (lost := sum(count < r for count in reachable)):
        return ""
    return (
        f"read quorum not met in keyspace {keyspace.name!r}: {min(reachable)} of {r} required "
        f"replicas are reachable, which affects {terminal.count(lost, 'partition')} "
        f"(down: {', '.join(sorted(down))}); start the nodes, or pass --timeout to wait for them"
    )
