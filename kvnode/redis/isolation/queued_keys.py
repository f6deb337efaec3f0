"""Finds the keys that a transaction will use, before any of its commands runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.requests.latches.requester import Wanted
from kvnode.core.ring.rights import Role
from kvnode.redis.execution.admission import adds_data
from kvnode.redis.execution.dispatch import WAVE_COMMANDS_MAX, find_command
from kvnode.redis.execution.latch_modes import modes_of_keys
from kvnode.redis.execution.rights import is_permitted, is_selectable, key_uses, keyspace_after
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.state.session import Session
from kvnode.redis.state.watch import Watch
from kvnode.redis.values.leases import Name


class QueuedKeys(NamedTuple):
    """The keys of a transaction."""

    latches: Wanted
    """The latches of all queued and watched keys."""
    growing: list[Name]
    """All keys that it may write if one of its commands can add data, and otherwise none."""
    has_script: bool


def queued_keys(
    session: Session, commands: Sequence[list[bytes]], watch: Watch | None
) -> Steps[QueuedKeys]:
    """Return a transaction's keys, each in the keyspace that the SELECTs before it will choose."""
    selecting, may_write, may_add, has_script = replace(session), False, False, False
    used: dict[str, list[bytes]] = {}
    written: list[Name] = []
    for keyspace, key in watch.states if watch is not None else ():
        used.setdefault(keyspace, []).append(key)
    for count, arguments in enumerate(commands, 1):
        if not count % WAVE_COMMANDS_MAX or len(arguments) > WAVE_COMMANDS_MAX:
            yield from sleep(0)
        command = find_command(arguments)
        if not is_permitted(selecting, command, arguments, in_advance=True):
            continue
        for keyspace, keys, _ in key_uses(selecting, command, arguments):
            if is_selectable(session, keyspace):
                used.setdefault(keyspace, []).extend(keys)
            if Role.WRITE in command.roles or command.group == "scripts":
                written += [Name(keyspace, key) for key in keys]
        may_add |= adds_data(command)
        has_script |= command.group == "scripts" and bool(command.roles)
        may_write |= Role.WRITE in command.roles
        selecting.keyspace = keyspace_after(selecting, command, arguments)
    # One mode serves all keys, because a script may write a key that it has not declared.
    latches = {
        name: modes_of_keys(name, dict.fromkeys(keys), is_read_only=not may_write)
        for name, keys in used.items()
    }
    return QueuedKeys(latches, written if may_add else [], has_script)
