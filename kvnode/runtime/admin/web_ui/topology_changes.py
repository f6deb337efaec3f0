"""Describes the difference between two topologies, for the web UI's list of events.

The many epochs that only advance a transfer produce no text. Users are never named, because the
web UI requires no right to list them.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import KEYSPACE_SETTINGS


def describe_changes(old: Topology, new: Topology) -> Iterator[str]:
    """Yield one sentence for each change that matters to an operator."""
    yield from _members(old, new)
    yield from _keyspaces(old, new)
    if old.users != new.users:
        yield "Users or their rights changed"
    is_moving = bool(new.transfers or new.goals)
    if is_moving != bool(old.transfers or old.goals):
        yield "Rebalancing started" if is_moving else "Rebalancing finished"
    if old.is_paused != new.is_paused:
        yield "Rebalancing was paused" if new.is_paused else "Rebalancing was resumed"


def _members(old: Topology, new: Topology) -> Iterator[str]:
    for member in old.members:
        if new.by_number(member.number) is None:
            yield f"{member.id} was removed"
    for member in new.members:
        before = old.by_number(member.number)
        if before is None:
            yield f"{member.id} was added"
        elif before.is_expelled != member.is_expelled:
            event = "expelled after a long absence" if member.is_expelled else "readmitted"
            yield f"{member.id} was {event}"
        elif changes := _changed(before, member, ("state", "address", "rack", "weight")):
            yield f"{member.id} changed: {changes}"


def _keyspaces(old: Topology, new: Topology) -> Iterator[str]:
    remaining = {each.name: each for each in old.keyspaces}
    for keyspace in new.keyspaces:
        before = remaining.pop(keyspace.name, None)
        if before is None or before.generation != keyspace.generation:
            action = "flushed" if before is not None and keyspace.flushed else "created"
            yield f"Keyspace {keyspace.name} was {action}"
        if before is not None and (changes := _changed(before, keyspace, KEYSPACE_SETTINGS)):
            yield f"Keyspace {keyspace.name} changed: {changes}"
    for name in remaining:
        yield f"Keyspace {name} was dropped"


def _changed(old: object, new: object, fields: tuple[str, ...]) -> str:
    values = ((name, getattr(old, name), getattr(new, name)) for name in fields)
    return ", ".join(f"{name} {_text(a)} → {_text(b)}" for name, a, b in values if a != b)


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return "none" if value in (None, "") else str(value)
