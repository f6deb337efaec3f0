"""Reads a whole typed key through the Redis protocol, and compares it with the model."""

from __future__ import annotations

from tests.model.reference.failure import Failure
from tests.model.reference.model import Place
from tests.model.reference.typed import check_estimate, check_members, type_of
from tests.model.world import World

_READS = {
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "list": ("LRANGE", 0, -1),
    "hyperloglog": ("PFCOUNT",),
}


def compare_typed_key(world: World, node: str, keyspace: str, key: bytes) -> None:
    """Compare a key's members, and whether it exists."""
    kind = type_of(key)
    name, *options = _READS[kind]
    (reply, exists), attempt = world.redis.read(
        node, Place(keyspace), lambda send, _: (send(name, key, *options), send("EXISTS", key))
    )
    expected = world.model.typed_key(keyspace, key).as_of(world.model.sure_until(keyspace, attempt))
    world.notes[f"typed keys {'unknown' if expected is None else 'compared'}"] += 1
    if expected is not None and exists != bool(expected):
        raise Failure("wrong value", f"EXISTS {key!r} is {exists} with {len(expected)} members")
    if kind == "hyperloglog":
        check_estimate(key, expected, reply)
        return
    has_values = kind in ("hash", "zset")
    pairs = zip(reply[::2], reply[1::2], strict=True) if has_values else [(m, b"") for m in reply]
    found = dict(pairs)
    if expected is not None and len(found) * (1 + has_values) != len(reply):
        raise Failure("wrong listing", f"{name} {key!r} has returned a member twice")
    if kind == "zset" and list(found) != sorted(found, key=lambda each: (int(found[each]), each)):
        raise Failure("wrong listing", f"the members of {key!r} are not in order")
    check_members(key, expected, found)


def compare_typed_keys(world: World, keyspace: str) -> None:
    """Compare all typed keys of a keyspace, through a node that knows the current topology."""
    layout = world.layout
    behind = {*layout.impaired, layout.leaving, *world.may_be_behind}
    if (node := next((each for each in layout.members if each not in behind), None)) is not None:
        for key in list(world.model.typed[keyspace]):
            compare_typed_key(world, node, keyspace, key)
