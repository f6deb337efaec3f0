"""Finds the keys that a transaction will use, before any of its commands runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.latches.requester import Wanted
from kvnode.core.users.rights import Role
from kvnode.runtime.redis.dispatch import WAVE_COMMANDS_MAX, find_command, is_permitted
from kvnode.runtime.redis.keyspaces import keyspace_name
from kvnode.runtime.redis.latch_modes import modes_of_keys
from kvnode.runtime.redis.replies import CommandError
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import Steps, sleep
from kvnode.runtime.redis.values.leases import Name
from kvnode.runtime.redis.watch import Watch


class QueuedKeys(NamedTuple):
    """The keys of a transaction."""

    latches: Wanted
    """The latches of all queued and watched keys."""
    written: list[Name]
    """The keys that its commands may write, or that its scripts declare."""


def queued_keys(
    session: Session, commands: Sequence[list[bytes]], watch: Watch | None
) -> Steps[QueuedKeys]:
    """Return a transaction's keys, each in the keyspace that the SELECTs before it will choose."""
    selecting, may_write = replace(session), False
    used: dict[str, list[bytes]] = {}
    written: list[Name] = []
    for keyspace, key in watch.states if watch is not None else ():
        used.setdefault(keyspace, []).append(key)
    for count, arguments in enumerate(commands, 1):
        if not count % WAVE_COMMANDS_MAX:
            yield from sleep(0)
        command, keyspace = find_command(arguments), selecting.keyspace
        if command.name == "SELECT":
            selecting.keyspace = _selected(session, arguments[1]) or keyspace
        elif is_permitted(selecting, command, keys := command.keys.of(arguments)):
            used.setdefault(keyspace, []).extend(keys)
            if command.name == "COPY":
                destination = _destination_of_copy(selecting, arguments)
                if is_permitted(destination, command, keys[1:]):
                    used.setdefault(destination.keyspace, []).append(keys[1])
            may_write |= Role.WRITE in command.roles
            if Role.WRITE in command.roles or command.group == "scripts":
                written += [Name(keyspace, key) for key in keys]
    # One mode serves all keys, because a script may write a key that it has not declared.
    latches = {
        name: modes_of_keys(name, keys, is_read_only=not may_write) for name, keys in used.items()
    }
    return QueuedKeys(latches, written)


def _destination_of_copy(session: Session, arguments: list[bytes]) -> Session:
    """Return a session in the keyspace to which a COPY will write."""
    words, keyspace = iter(arguments[3:]), None
    for word in words:
        if word.upper() == b"DB":
            keyspace = _selected(session, next(words, b""))
    return replace(session, keyspace=keyspace or session.keyspace)


def _selected(session: Session, argument: bytes) -> str | None:
    """Return the keyspace that a SELECT will choose, or None if it will fail."""
    try:
        name = keyspace_name(argument)
    except CommandError:
        return None
    return name if argument.isdigit() or session.host.node.topology.keyspace(name) else None
