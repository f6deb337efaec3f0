"""Decodes the topology changes in a ChangeTopologyRequest.

A malformed change is rejected here, before anything is proposed to other nodes.
kvnode.core.ring.changes then checks whether a change is valid for the current topology.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from kvnode.core.constants import RECORD_BYTES_MAX
from kvnode.core.ring.changes import (
    AddRegion,
    AlterKeyspace,
    AlterUser,
    Change,
    CreateKeyspace,
    CreateUser,
    DropKeyspace,
    RemoveRegion,
    RemoveUser,
)
from kvnode.core.ring.errors import InvalidChange
from kvnode.core.ring.membership import (
    AddNode,
    Recover,
    Regroup,
    RemoveNode,
    ReplaceNode,
    SetNode,
    SteerTransfers,
    TransferAction,
)
from kvnode.core.ring.racks import NO_RACK
from kvnode.core.ring.topology import Consistency, Durability, Evict, Resolve
from kvnode.runtime.settings.keys import REGION_NAME, REPLICAS_MAX, TTL_S_MAX
from kvnode.runtime.topology_codec import decode_rights
from kvproto import kv_pb2
from kvproto.formats.reasons import Reason
from kvproto.policy.notification_flags import normalized_flags
from kvproto.text.sizes import parse_size

_ORDERS = {
    kv_pb2.TRANSFERS_GO_ON: TransferAction.RESUME,
    kv_pb2.TRANSFERS_PAUSE: TransferAction.PAUSE,
    kv_pb2.TRANSFERS_CANCEL: TransferAction.CANCEL,
}


def decode_changes(
    request: kv_pb2.ChangeTopologyRequest, *, value_bytes: int
) -> tuple[Change, ...]:
    """Return the changes of a request. `value_bytes` is this node's limit on the size of a value.

    Raises:
        ValueError: The request is empty, or a change is malformed.
        InvalidChange: This version does not know a kind of change.
    """
    if not request.changes:
        raise ValueError("the request contains no changes")
    return tuple(_decoded(request.changes, value_bytes))


def check_new_regions(changes: Sequence[Change], *, replicas: int, value_bytes: int) -> None:
    """Raise ValueError if cluster.toml would refuse a region that is added to `replicas` others."""
    for region in changes:
        if not isinstance(region, AddRegion):
            continue
        if not REGION_NAME.allows(region.name):
            raise ValueError(f"a region needs {REGION_NAME.words}, not {region.name!r}")
        if (n := replicas + region.replicas) > REPLICAS_MAX:
            raise ValueError(
                f"the regions would have {n} replicas, but at most {REPLICAS_MAX} are allowed"
            )
        _refuse_copies(n, value_bytes)


def joining_nodes_of(changes: Sequence[Change]) -> dict[str, AddNode | ReplaceNode]:
    """Return the changes that add a node by its address, additions first and then replacements."""
    joining = {each.address: each for each in changes if isinstance(each, AddNode)}
    return joining | {each.address: each for each in changes if isinstance(each, ReplaceNode)}


def _decoded(changes: Sequence[kv_pb2.Change], value_bytes: int) -> Iterator[Change]:
    for change in changes:
        match change.WhichOneof("what"):
            case "create_keyspace":
                settings = _settings(change.create_keyspace)
                _refuse_copies(settings.get("n", 0), value_bytes)
                yield CreateKeyspace(change.create_keyspace.name, settings)
            case "alter_keyspace":
                settings = _settings(change.alter_keyspace)
                _refuse_copies(settings.get("n", 0), value_bytes)
                yield AlterKeyspace(change.alter_keyspace.name, settings)
            case "set_isolation":
                settings = {"isolate_commands": change.set_isolation.isolate_commands}
                yield AlterKeyspace(change.set_isolation.name, settings)
            case "set_feed":
                yield AlterKeyspace(change.set_feed.name, _feed_settings(change.set_feed))
            case "set_regions":
                yield AlterKeyspace(change.set_regions.name, _region_settings(change.set_regions))
            case "set_limit":
                yield AlterKeyspace(change.set_limit.name, _limit_settings(change.set_limit))
            case "add_region":
                yield AddRegion(change.add_region.name, change.add_region.replicas)
            case "remove_region":
                gone = change.remove_region
                yield RemoveRegion(gone.name, gone.lost, gone.accept_loss, gone.home)
            case "drop_keyspace":
                yield DropKeyspace(change.drop_keyspace)
            case "create_user":
                its = change.create_user
                yield CreateUser(its.name, its.password, decode_rights(its.rights))
            case "alter_user":
                its = change.alter_user
                password = its.password if its.HasField("password") else None
                yield AlterUser(
                    its.name, password, decode_rights(its.rights) if its.judges else None
                )
            case "remove_user":
                yield RemoveUser(change.remove_user)
            case _:
                yield _of_members(change)


def _of_members(change: kv_pb2.Change) -> Change:
    match change.WhichOneof("what"):
        case "add_node":
            new = change.add_node
            share = new.weight if change.weighs else new.weight or 1.0
            return AddNode(new.id, new.address, new.rack or NO_RACK, share, region=new.region)
        case "remove_node":
            gone = change.remove_node
            return RemoveNode(gone.node, gone.lost, gone.accept_loss)
        case "replace_node":
            old, new = change.replace_node, change.replace_node.by
            rack, weight = new.rack or None, new.weight or None
            return ReplaceNode(
                old.node, new.id, new.address, rack, weight, lost=old.lost,
                accepts_loss=old.accept_loss,
            )  # fmt: skip
        case "set_node":
            its = change.set_node
            weight = its.weight if change.weighs else None
            return SetNode(its.id, its.address or None, its.rack or None, weight)
        case "transfers":
            return SteerTransfers(_ORDERS[change.transfers])
        case "regroup":
            return Regroup()
        case "recover":
            return Recover(tuple(change.recover.node))
        case what:
            text = f"this node does not support the topology change {what}"
            raise InvalidChange(text, Reason.UNSUPPORTED_CHANGE)


def _refuse_copies(n: int, value_bytes: int) -> None:
    """Raise ValueError if a record could not hold every attempt of a put of the largest value.

    A retried put may be stored once for each of the n replicas that coordinated it.
    """
    if value_bytes > (most := RECORD_BYTES_MAX // (n + 1)):
        raise ValueError(
            f"value_bytes is {value_bytes} on this node, but must be at most {most} when n is "
            f"{n}: lower value_bytes under [limits], or choose a smaller n"
        )


def _settings(message: kv_pb2.KeyspaceSettings) -> dict[str, Any]:
    """Return the settings that the message sets, keyed by the field names of `Keyspace`.

    Raises:
        ValueError: A setting is invalid.
    """
    found: dict[str, Any] = {
        name: getattr(message, name) for name in ("n", "r", "w", "sloppy") if message.HasField(name)
    }
    if message.HasField("resolve"):
        found["resolve"] = _one_of(Resolve, message.resolve, "resolve")
    if message.HasField("durability"):
        found["durability"] = _one_of(Durability, message.durability, "durability")
    if message.HasField("ttl_ms"):
        if message.ttl_ms % 1_000:
            raise ValueError("a keyspace's TTL must be in whole seconds")
        found["ttl_s"] = message.ttl_ms // 1_000 or None
    return found


def _feed_settings(message: kv_pb2.KeyspaceFeed) -> dict[str, Any]:
    """Return the settings that the message sets, or raise ValueError if one is invalid."""
    found: dict[str, Any] = {}
    if message.feed_s > TTL_S_MAX:
        raise ValueError(f"feed must be at most {TTL_S_MAX:,} seconds, not {message.feed_s:,}")
    if message.HasField("feed_s"):
        found["feed_s"] = message.feed_s
    if message.HasField("notify_keyspace_events"):
        found["notify_keyspace_events"] = normalized_flags(message.notify_keyspace_events)
    return found


def _limit_settings(message: kv_pb2.KeyspaceLimit) -> dict[str, Any]:
    """Return the settings that the message sets, or raise ValueError if one is invalid."""
    found: dict[str, Any] = {}
    if message.HasField("max_bytes"):
        found["max_bytes"] = parse_size(message.max_bytes)
    if message.HasField("evict"):
        found["evict"] = _one_of(Evict, message.evict, "evict")
    return found


def _region_settings(message: kv_pb2.KeyspaceRegions) -> dict[str, Any]:
    """Return the settings that the message sets, or raise ValueError if one is invalid."""
    found: dict[str, Any] = {}
    if message.HasField("consistency"):
        found["consistency"] = _one_of(Consistency, message.consistency, "consistency")
    if message.HasField("home"):
        found["home"] = message.home
    return found


def _one_of(kind: Any, text: str, name: str) -> Any:
    known = [each.value for each in kind]
    if text not in known:
        raise ValueError(f"{name} must be one of {', '.join(known)}, not {text!r}")
    return kind(text)
