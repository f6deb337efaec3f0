"""Compares the whole cluster with the model."""

from __future__ import annotations

from dataclasses import replace

from tests.model import cache, tables
from tests.model.clients import NEW
from tests.model.reading import contents_of
from tests.model.reference.copies import Contents, check_contents
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Settings
from tests.model.reference.model import Place
from tests.model.reference.versions import MISSING
from tests.model.typed_keys import compare_typed_keys
from tests.model.world import World


def compare_keyspace(world: World, keyspace: str, r: int | None = None) -> Contents:
    """Compare every key, value and expiry of a keyspace; return what it holds."""
    contents, attempt = world.caller.read(
        NEW, Place(keyspace), lambda space, timeout: contents_of(space, r=r, timeout=timeout)
    )
    check_contents(world.model, keyspace, b"", contents, attempt)
    compare_typed_keys(world, keyspace)
    return contents


def audit(world: World) -> None:
    """Compare a converged cluster with the model, and resolve the model's uncertainty.

    One replica of each key is read, because all replicas must be equal now.
    """
    world.clients.disconnect(NEW)
    _compare_topology(world)
    if world.cache:
        world.cache.compare()
    if world.tables:
        world.tables.compare()
    conflicts = world.caller.insist(
        "listing conflicts", lambda: world.admin.conflicts(state="open")
    )
    contested = {(Place(each.keyspace, each.collection), each.key) for each in conflicts}
    for keyspace in world.layout.keyspaces:
        contents = compare_keyspace(world, keyspace, r=1)
        if world.follows_feeds:
            world.consumers.compare(keyspace, contents)
        for place in world.model.places_of(keyspace):
            found = dict(contents.get(place.collection, ()))
            for key in world.model.places[place]:
                seen = found.get(key, MISSING)
                has_conflict = (place, key) in contested or bool(seen.siblings)
                world.model.pin(place, key, seen, has_conflict=has_conflict)


def _compare_topology(world: World) -> None:
    topology = world.caller.insist("connecting", lambda: world.clients.get(NEW).topology)
    members = sorted(member.id for member in topology.members)
    keyspaces = {
        name: Settings(
            each.n,
            each.r,
            each.w,
            each.is_sloppy,
            each.resolve,
            each.ttl_ms // 1000 or None,
            each.durability,
        )
        for name, each in topology.keyspaces.items()
        if name not in (cache.KEYSPACE, tables.KEYSPACE)
    }
    layout = world.layout
    nodes = sorted(layout.members + layout.remote)
    majority = len(nodes) // 2 + 1
    overall = {"n": len(nodes), "r": majority, "w": majority} if layout.remote else {}
    expected = nodes, {name: replace(each, **overall) for name, each in layout.keyspaces.items()}
    if (members, keyspaces) != expected:
        raise Failure("wrong topology", f"found {members, keyspaces}; expected {expected}")
