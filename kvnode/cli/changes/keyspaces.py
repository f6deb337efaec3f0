"""`kvnode keyspace create`, `alter`, `drop` and `list`: manages a running cluster's keyspaces.

Invariants:
- Dropping a keyspace or changing its replication factor requires confirmation.
- After a change to the cluster in --data, its cluster.toml is updated to match.
- A keyspace is reported as strict only after all hints have been delivered.
"""

from __future__ import annotations

import json
import shlex
import sys
import time
from typing import Any

import kvclient
from kvclient._admin import outcomes
from kvnode.cli import interrupts, terminal, unconfirmed
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.changes import confirmation, members, transfers
from kvnode.cli.cluster import config_file, target
from kvnode.cli.errors import CommandError, describe_error, nearest
from kvnode.cli.repair import hints
from kvproto import kv_pb2
from kvproto.policy.usage import Usage, cluster_usage
from kvproto.text.formatting import size
from kvproto.transport.tls import usual

_CHANGE_S = 10.0
"""The maximum time, in seconds, to wait for the nodes to agree on a change, even if --timeout is
longer.
"""
_POLL_S = 0.25
_NUMBERS = ("n", "r", "w")
_SETTINGS = (
    *_NUMBERS,
    "sloppy",
    "resolve",
    "ttl",
    "durability",
    "isolate_commands",
    "feed",
    "notify_keyspace_events",
    "consistency",
    "home",
    "max_bytes",
    "evict",
)


def show(arguments: Arguments) -> int:
    """List the keyspaces with their settings, and the usage of those with a size limit."""
    with target.client(arguments) as client:
        known = client.topology
        keyspaces = known.keyspaces.values()
        has_limit = any(one.max_bytes for one in keyspaces)
        statuses = client.status() if has_limit else {}
    usage = cluster_usage(each.keyspaces for each in statuses.values() if each)
    if arguments.json:
        listed = [
            {"name": one.name, **_settings(one), "usage": usage.get(one.name)} for one in keyspaces
        ]
        values = {"cluster": known.name, "epoch": known.epoch, "keyspaces": listed}
        print(json.dumps(values, indent=2))
        return 0
    rows = [
        [one.name, *_cells(one, known), *_usage_cells(usage.get(one.name))] for one in keyspaces
    ]
    spare = "notify_keyspace_events,isolate_commands,feed,durability,ttl"
    of_limits = "evict,evictions,hit_rate,size,max_bytes"
    spare = f"{spare},resolve,sloppy,{of_limits}" if has_limit else f"{of_limits},{spare}"
    terminal.table(
        ("keyspace", *_SETTINGS, "size", "hit_rate", "evictions"),
        rows,
        right="n,r,w,ttl,feed,max_bytes,size,hit_rate,evictions",
        spare=f"{spare},home" if known.regions else f"home,consistency,{spare}",
    )
    return 0


def create(arguments: Arguments) -> int:
    """Create a keyspace."""
    with target.client(arguments) as client:
        transfers.expect_change(arguments, "keyspace list")
        result = client.create_keyspace(
            arguments.name, **_given_settings(arguments), timeout=arguments.timeout
        )
        _report_change("made", client, arguments)
    unconfirmed.report(result, "the keyspace may be unknown there")
    return 0


def alter(arguments: Arguments) -> int:
    """Change a keyspace's settings, and wait until they are in effect."""
    change_s = min(arguments.timeout, _CHANGE_S)
    named = {
        setting: value for setting, value in _given_settings(arguments).items() if value is not None
    }
    numbers = {setting: named.pop(setting) for setting in _NUMBERS if setting in named}
    with target.client(arguments) as client:
        if numbers:
            result = _change_replication(numbers, client, arguments)
        if named or not numbers:
            transfers.expect_change(arguments, "keyspace list")
            try:
                result = client.alter_keyspace(arguments.name, **named, timeout=change_s)
            except kvclient.KVError as error:
                if not numbers:
                    raise
                cause, status = describe_error(error)
                done = f"the change of {', '.join(numbers)} was accepted"
                cause = cause.removeprefix(f"{interrupts.NOTHING_CHANGED}: ")
                raise CommandError(
                    f"{done}, but that of the other settings failed: {cause}", status=status
                ) from error
        unconfirmed.report(result)
        is_staged = numbers or ("consistency" in named and len(client.topology.regions) > 1)
        wanted = _staged_changes(arguments)
        if is_staged and not client.transfers().is_over:
            if arguments.detach:
                shows = command_line("transfers --watch", arguments.data)
                print(f"change accepted; `{shows}` shows the progress")
                return 0
            transfers.await_all(client, arguments, wanted)
        transfers.require_complete(outcomes.unmet(wanted, client.topology))
        _report_change("changed", client, arguments)
        if arguments.sloppy is False:
            _await_strictness(client, arguments)
    return 0


def _staged_changes(arguments: Arguments) -> list[kv_pb2.Change]:
    """Return the requested changes that take effect in stages, and so can be cancelled."""
    name = arguments.name
    numbers = kv_pb2.KeyspaceSettings(name=name, n=arguments.n, r=arguments.r, w=arguments.w)
    level = kv_pb2.KeyspaceRegions(name=name, consistency=arguments.consistency)
    return [kv_pb2.Change(alter_keyspace=numbers), kv_pb2.Change(set_regions=level)]


def _change_replication(
    numbers: dict[str, int], client: kvclient.Client, arguments: Arguments
) -> kvclient.ChangeResult:
    """Change a keyspace's n, r or w. A new n requires confirmation of the plan."""
    flags = (f"--{name}={value}" for name, value in numbers.items())
    found = client.plan(shlex.join(["keyspace", "alter", arguments.name, *flags]))
    known = client.topology.keyspaces.get(arguments.name)
    if known is not None and numbers.get("n", known.n) != known.n:
        members.show(found)
        if not arguments.yes:
            confirmation.require()
    transfers.expect_change(arguments, "keyspace list")
    return client.change(found, timeout=min(arguments.timeout, _CHANGE_S))


def drop(arguments: Arguments) -> int:
    """Drop a keyspace after confirmation."""
    name = arguments.name
    with target.client(arguments) as client:
        keyspaces = client.topology.keyspaces
        if name not in keyspaces:
            raise CommandError(f"keyspace {name!r} does not exist{nearest(name, keyspaces)}")
        if not arguments.yes:
            print(f"This permanently deletes keyspace {name} and all its data")
            print(_describe_size(client))
            confirmation.require()
        transfers.expect_change(arguments, "keyspace list")
        result = client.drop_keyspace(name, timeout=arguments.timeout)
        interrupts.set_outcome(f"keyspace {name} was dropped")
        status = unconfirmed.report_revocation(
            result, f"dropped keyspace {name}", "the keyspace and its data may still exist there"
        )
        if usual() is not None:  # Only a secured cluster has users.
            note = f"rights for {name} are kept, and apply if it is created again"
            print(f"kvnode: note: {note}; see `kvnode user list`", file=sys.stderr)
        config_file.update(arguments)
    return status


def _given_settings(arguments: Arguments) -> dict[str, Any]:
    return {setting: getattr(arguments, setting) for setting in _SETTINGS}


def _report_change(done: str, client: kvclient.Client, arguments: Arguments) -> None:
    interrupts.set_outcome(f"keyspace {arguments.name} was {done}")
    now = client.topology.keyspaces.get(arguments.name)
    # The keyspace may already have been dropped again.
    values = dict(zip(_SETTINGS, _cells(now, client.topology), strict=True)) if now else {}
    settings = ", ".join(
        f"{setting} = {value}" for setting, value in values.items() if value != "-"
    )
    print(f"{done} keyspace {arguments.name}: {settings}")
    if now and now.evict != "none" and not now.max_bytes:
        print("kvnode: note: nothing is evicted until --max-bytes sets a limit", file=sys.stderr)
    config_file.update(arguments)


def _await_strictness(client: kvclient.Client, arguments: Arguments) -> None:
    """Wait until all hints are delivered. Raises CommandError after --timeout."""
    interrupts.set_outcome(
        f"keyspace {arguments.name} was changed, but is not strict until all hints are delivered; "
        f"`{command_line('hints', arguments.data)}` shows them"
    )
    deadline = time.monotonic() + arguments.timeout
    with hints.progress_display() as show_progress:
        while (left := _pending_hints(client)) is not None:
            show_progress(left)
            if time.monotonic() > deadline:
                raise CommandError(
                    f"keyspace {arguments.name} no longer uses fallback nodes, but is not "
                    f"strict until all hints are delivered: {left}; `kvnode hints` shows them"
                )
            time.sleep(_POLL_S)
    print(f"keyspace {arguments.name} is strict: all hints are delivered")


def _pending_hints(client: kvclient.Client) -> kvclient.Convergence | None:
    """Return the nodes that have hints or did not respond, or None if there are none."""
    found = client.convergence()
    left = kvclient.Convergence(silent=found.silent, hints=found.hints)
    return None if left.is_reached else left


def _describe_size(client: kvclient.Client) -> str:
    """Describe the size of the whole cluster, because nodes do not count records per keyspace."""
    statuses = client.status().values()
    records = terminal.count(sum(each.records for each in statuses if each), "record")
    keyspaces = terminal.count(len(client.topology.keyspaces), "keyspace")
    return f"(the cluster stores {records} in {keyspaces}, counting every replica)"


# ---- formatting --------------------------------------------------------------------------------


def _settings(one: kvclient.KeyspaceSettings) -> dict[str, object]:
    """Return a keyspace's settings with the names and units of cluster.toml."""
    ttl_s = one.ttl_ms // 1000 or None
    return dict(
        zip(
            _SETTINGS,
            (
                one.n,
                one.r,
                one.w,
                one.is_sloppy,
                one.resolve,
                ttl_s,
                one.durability,
                one.isolate_commands,
                one.feed_s or None,
                one.notify_keyspace_events or None,
                one.consistency,
                one.home or None,
                one.max_bytes or None,
                None if one.evict == "none" else one.evict,
            ),
            strict=True,
        )
    )


def _cells(one: kvclient.KeyspaceSettings, topology: kvclient.Topology) -> list[str]:
    values = _settings(one) | {"max_bytes": _size_cell(one.max_bytes) if one.max_bytes else None}
    if one.consistency == "global" and not topology.regions:
        values["consistency"] = None
    return [_cell(value) for value in values.values()]


def _usage_cells(usage: Usage | None) -> list[str]:
    if usage is None:
        return ["-"] * 3
    hit_rate = "-" if usage["hit_rate"] is None else f"{usage['hit_rate']:.1%}"
    return [_size_cell(usage["bytes"]), hit_rate, str(usage["evictions"])]


def _size_cell(number: int) -> str:
    return size(number) if terminal.is_terminal() else str(number)


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return "-" if value is None else str(value)
