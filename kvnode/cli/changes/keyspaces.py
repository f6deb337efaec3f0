"""`keyspace create`, `alter`, `drop`, `list`: keyspaces of a cluster that serves.

Decides what is told of a keyspace, and what is asked before copies come or go. Laws: nothing is
dropped, and no copy given up, that nobody has agreed to; a command on the cluster of a folder keeps
its cluster.toml as the cluster is; a keyspace is called strict only once no node keeps hints. Held
by tests/unit/cli/changes/test_keyspaces.py. Leaves out how a cluster is changed: kvclient.
"""

from __future__ import annotations

import json
import shlex
import sys
import time
from typing import Any

import kvclient
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments, spelled
from kvnode.cli.changes import consent, members, transfers
from kvnode.cli.cluster import description, target
from kvnode.cli.errors import CommandError, nearest
from kvnode.cli.repair import hints
from kvproto.tls import usual

_CHANGE_S = 10.0
"""So long nodes may take to agree, also where the command then waits for more."""
_POLL_S = 0.25
_NUMBERS = ("n", "r", "w")
_SETTINGS = (*_NUMBERS, "sloppy", "resolve", "ttl", "durability")


def show(arguments: Arguments) -> int:
    """List the keyspaces with their settings."""
    with target.client(arguments) as client:
        known = client.topology
    if arguments.json:
        listed = [{"name": one.name, **_settings(one)} for one in known.keyspaces.values()]
        told = {"cluster": known.name, "epoch": known.epoch, "keyspaces": listed}
        print(json.dumps(told, indent=2))
        return 0
    rows = [[one.name, *_cells(one)] for one in known.keyspaces.values()]
    terminal.table(("keyspace", *_SETTINGS), rows, right="n,r,w,ttl", spare="durability,ttl")
    return 0


def create(arguments: Arguments) -> int:
    """Make a keyspace."""
    with target.client(arguments) as client:
        transfers.expect_change(arguments, "keyspace list")
        client.create_keyspace(arguments.name, **_named(arguments), timeout=arguments.timeout)
        _tell_change("made", client, arguments)
    return 0


def alter(arguments: Arguments) -> int:
    """Change settings of a keyspace, and wait until it holds by them."""
    change_s = min(arguments.timeout, _CHANGE_S)
    named = {setting: value for setting, value in _named(arguments).items() if value is not None}
    numbers = {setting: named.pop(setting) for setting in _NUMBERS if setting in named}
    with target.client(arguments) as client:
        if numbers:
            _renumber(numbers, client, arguments)
        if named or not numbers:
            transfers.expect_change(arguments, "keyspace list")
            client.alter_keyspace(arguments.name, **named, timeout=change_s)
        if numbers and not client.transfers().is_over:
            if arguments.detach:
                shows = spelled("transfers --watch", arguments.data)
                print(f"agreed on; `{shows}` shows how far it is")
                return 0
            transfers.await_all(client, arguments)
        _tell_change("changed", client, arguments)
        if arguments.sloppy is False:
            _await_strictness(client, arguments)
    return 0


def _renumber(numbers: dict[str, int], client: kvclient.Client, arguments: Arguments) -> None:
    """Have a keyspace get another n, r or w, once its plan was shown; if copies come or go, once
    that is agreed to."""
    flags = (f"--{name}={value}" for name, value in numbers.items())
    found = client.plan(shlex.join(["keyspace", "alter", arguments.name, *flags]))
    known = client.topology.keyspaces.get(arguments.name)
    if known is not None and numbers.get("n", known.n) != known.n:
        members.show(found)
        if not arguments.yes:
            consent.require()
    transfers.expect_change(arguments, "keyspace list")
    client.change(found, timeout=min(arguments.timeout, _CHANGE_S))


def drop(arguments: Arguments) -> int:
    """Give up a keyspace, once that is agreed to."""
    name = arguments.name
    with target.client(arguments) as client:
        keyspaces = client.topology.keyspaces
        if name not in keyspaces:
            raise CommandError(f"keyspace {name!r} does not exist{nearest(name, keyspaces)}")
        if not arguments.yes:
            print(f"keyspace {name} goes with all that is in it, and cannot be brought back")
            print(_held(client))
            consent.require()
        transfers.expect_change(arguments, "keyspace list")
        client.drop_keyspace(name, timeout=arguments.timeout)
        interrupts.set_outcome(f"keyspace {name} was dropped")
        print(f"dropped keyspace {name}")
        if usual() is not None:  # Only a secured cluster has users.
            note = f"rights for {name} are kept, and apply if it is created again"
            print(f"kvnode: note: {note}; see `kvnode user list`", file=sys.stderr)
        description.keep(arguments)
    return 0


def _named(arguments: Arguments) -> dict[str, Any]:
    return {setting: getattr(arguments, setting) for setting in _SETTINGS}


def _tell_change(done: str, client: kvclient.Client, arguments: Arguments) -> None:
    interrupts.set_outcome(f"keyspace {arguments.name} was {done}")
    now = client.topology.keyspaces.get(arguments.name)
    told = dict(zip(_SETTINGS, _cells(now), strict=True)) if now else {}  # None: dropped already
    settings = ", ".join(f"{setting} = {value}" for setting, value in told.items() if value != "-")
    print(f"{done} keyspace {arguments.name}: {settings}")
    description.keep(arguments)


def _await_strictness(client: kvclient.Client, arguments: Arguments) -> None:
    """Return once no node keeps what stand-ins took. Raises: CommandError, if that takes long."""
    interrupts.set_outcome(
        f"keyspace {arguments.name} was changed, but is not strict until all hints are delivered; "
        f"`{spelled('hints', arguments.data)}` shows them"
    )
    deadline = time.monotonic() + arguments.timeout
    with hints.told() as tell:
        while (left := _kept(client)) is not None:
            tell(left)
            if time.monotonic() > deadline:
                raise CommandError(
                    f"keyspace {arguments.name} takes no more stand-ins, and is strict once no "
                    f"node keeps hints: {left}; `kvnode hints` shows them"
                )
            time.sleep(_POLL_S)
    print(f"keyspace {arguments.name} is strict: no node keeps hints any more")


def _kept(client: kvclient.Client) -> kvclient.Convergence | None:
    """Return who keeps hints, or may; None: nobody."""
    found = client.convergence()
    left = kvclient.Convergence(silent=found.silent, hints=found.hints)
    return None if left.is_reached else left


def _held(client: kvclient.Client) -> str:
    """Say roughly how much there is: nodes count all keyspaces together."""
    statuses = client.status().values()
    records = terminal.count(sum(each.records for each in statuses if each), "record")
    keyspaces = terminal.count(len(client.topology.keyspaces), "keyspace")
    return f"(all nodes together hold {records}, in {keyspaces})"


# ---- how a keyspace looks ----------------------------------------------------------------------


def _settings(one: kvclient.KeyspaceSettings) -> dict[str, object]:
    """Return the settings as cluster.toml has them."""
    ttl_s = one.ttl_ms // 1000 or None
    return dict(
        zip(
            _SETTINGS,
            (one.n, one.r, one.w, one.is_sloppy, one.resolve, ttl_s, one.durability),
            strict=True,
        )
    )


def _cells(one: kvclient.KeyspaceSettings) -> list[str]:
    return [_cell(value) for value in _settings(one).values()]


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return "-" if value is None else str(value)
