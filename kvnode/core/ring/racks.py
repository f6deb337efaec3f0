"""Chooses the rack of a node that was given none, so that one machine holds no write quorum.

Such a node is in the rack named after its address's host, or in the rack that the other nodes of
that host were given. The nodes of a cluster on one host have no rack, and neither have those of a
cluster whose key does not ask for it (kvnode.lifecycle.cluster_key).

The result is stored in the topology like any other rack.
See docs/decisions/0002-partitions-in-small-groups.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from hashlib import blake2b
from ipaddress import ip_address
from typing import Final

from kvnode.core.constants import KEYSPACE_NAME_BYTES_MAX, NODES_MAX
from kvnode.core.ring.types import Member
from kvproto.text.address import split_address

NO_RACK: Final = "default"
"""The rack of all nodes that have none."""

_DIGEST_BYTES = 4


def is_rack(name: str | None) -> bool:
    """Return whether a value names a rack, instead of leaving it open."""
    return bool(name) and name != NO_RACK


@lru_cache(maxsize=2 * NODES_MAX)
def host_of(address: str) -> str:
    """Return an address's host as a valid rack name, which is the same for all its spellings."""
    host = split_address(address)[0].lower().removesuffix(".")
    with suppress(ValueError):
        number = ip_address(host)
        host = str(getattr(number, "ipv4_mapped", None) or number)
    if host in ("localhost", "::1"):
        return "127.0.0.1"
    if len(data := host.encode()) <= KEYSPACE_NAME_BYTES_MAX:
        return host
    digest = blake2b(data, digest_size=_DIGEST_BYTES).hexdigest()
    return f"{data[: KEYSPACE_NAME_BYTES_MAX - len(digest) - 1].decode(errors='ignore')}-{digest}"


def follows_host(member: Member) -> bool:
    """Return whether a member's rack is named after its host."""
    return member.rack == host_of(member.address)


def rack_at(address: str, members: Iterable[Member]) -> str:
    """Return the one rack that the members on an address's host have, or else the host."""
    host = host_of(address)
    racks = {each.rack for each in members if is_rack(each.rack) and host_of(each.address) == host}
    return racks.pop() if len(racks) == 1 else host


def with_default_racks(members: Sequence[Member]) -> list[Member]:
    """Return the members, each with a rack if they have several hosts."""
    if len({host_of(each.address) for each in members}) == 1:
        return [*members]
    given = [each for each in members if is_rack(each.rack)]
    return [
        each if is_rack(each.rack) else replace(each, rack=rack_at(each.address, given))
        for each in members
    ]


def rack_of_added(address: str, given: str, members: Sequence[Member]) -> str:
    """Return the rack of a node that joins these members.

    While a member has no rack, the new node gets none either. It would otherwise be alone in one of
    two racks, and so receive a replica of every partition.
    """
    if is_rack(given) or not all(is_rack(each.rack) for each in members):
        return given
    is_one_host = all(host_of(each.address) == host_of(address) for each in members)
    if is_one_host and not any(map(follows_host, members)):
        return given
    return rack_at(address, members)


def rack_of_successor(old: Member, address: str, members: Iterable[Member]) -> str:
    """Return the rack of a node that replaces `old` and was given none."""
    return rack_at(address, members) if follows_host(old) else old.rack


def racks_after_moves(members: Sequence[Member], addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the new rack of each member that moves away from the host that its rack is named for.

    Args:
        members: The members before the moves.
        addresses: The new addresses, by node id.
    """
    moved = {
        each.id: addresses[each.id]
        for each in members
        if host_of(addresses.get(each.id, each.address)) != host_of(each.address)
    }
    staying = [each for each in members if each.id not in moved]
    return {
        each.id: rack_at(moved[each.id], staying)
        for each in members
        if each.id in moved and follows_host(each)
    }


def is_renaming(members: Iterable[Member], racks: Mapping[str, str]) -> bool:
    """Return whether the same members share a rack after some of them have got these racks."""
    pairs = {(each.rack, racks.get(each.id, each.rack)) for each in members}
    return len(pairs) == len({old for old, _ in pairs}) == len({new for _, new in pairs})
