"""`plan`, `add`, `remove`, `replace`, `set`, `recover`: who is a member, and what members own.

    kvnode remove n2 and add n6 10.0.0.6:7001

Decides what is shown before a change, and when it counts as done. Laws: nothing moves before its
plan was shown and agreed to; the plan that was shown is the one that is carried out; a node is a
member once, however often it is added. Held by tests/unit/cli/changes/test_members.py. Leaves out
what a change moves, and moving it: the nodes do both.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence

import kvclient
from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments, spelled
from kvnode.cli.changes import consent, transfers
from kvnode.cli.changes.newcomers import Newcomers
from kvnode.cli.cluster import description, target
from kvnode.cli.errors import CommandError, UsageError
from kvproto import kv_pb2
from kvproto.change_words import AND, parted, read_changes

_COLUMNS = ("node", "copies", "receives", "free after")


def plan(arguments: Arguments) -> int:
    """Show what changes would move."""
    with Newcomers(arguments.data) as made, target.client(arguments) as client:
        parts = _filled(parted(arguments.changes), made, arguments)
        _read(parts)
        made.start()
        show(client.plan(_joined(parts)))
    return 0


def add(arguments: Arguments) -> int:
    """Have a node join."""
    return _change("add", arguments)


def remove(arguments: Arguments) -> int:
    """Have a node leave."""
    return _change("remove", arguments)


def replace(arguments: Arguments) -> int:
    """Have one node take another's place."""
    return _change("replace", arguments)


def set_node(arguments: Arguments) -> int:
    """Change what a node is like."""
    return _change("set", arguments)


def recover(arguments: Arguments) -> int:
    """Have those who are left go on without most nodes."""
    return _change("recover", arguments)


def _change(verb: str, arguments: Arguments) -> int:
    """Show the plan of some changes, and carry it out if that is agreed to."""
    with target.client(arguments) as client:
        with Newcomers(arguments.data) as made:
            parts = _filled(parted([verb, *arguments.changes]), made, arguments)
            wanted = _read(parts)
            if all(_is_there(each, client.topology) for each in wanted):
                print("nothing to do: a member already, at that place")
                return 0
            made.start()
            while not _carry_out(_joined(parts), client, made, is_agreed=arguments.yes):
                print("kvnode: the cluster has changed meanwhile: another plan", file=sys.stderr)
            description.keep(arguments)
        if arguments.detach:
            shows = spelled("transfers --watch", arguments.data)
            print(f"agreed on; `{shows}` shows how far it is")
            return 0
        transfers.await_all(client, arguments)
        if not all(_is_done(each, client.topology) for each in wanted):
            raise CommandError("the cluster was changed otherwise meanwhile, or this was cancelled")
    return 0


def _carry_out(wanted: str, client: kvclient.Client, made: Newcomers, *, is_agreed: bool) -> bool:
    """Show a plan, and have it done if that is agreed to; return False if it was out of date."""
    found = client.plan(wanted)
    show(found)
    if not is_agreed:
        consent.require(client.topology.name if wanted.startswith("recover") else "")
    made.are_wanted = True  # also if it is interrupted: then they may be members
    try:
        client.change(found)
    except kvclient.KVError as error:
        made.are_wanted = error.outcome != "not applied"
        if isinstance(error, kvclient.StalePlan):
            return False
        raise
    return True


def _filled(parts: list[list[str]], made: Newcomers, arguments: Arguments) -> list[list[str]]:
    """Give each `add` that names no node the next one of a cluster on this machine."""
    for part in parts:
        if part[:1] == ["add"] and (len(part) == 1 or part[1].startswith("--")):
            if arguments.seeds:
                raise UsageError("add: with --seeds, name the node: add ID HOST:PORT")
            node = made.name_next()
            part[1:1] = [node.id, node.address]
    return parts


def _joined(parts: Sequence[Sequence[str]]) -> str:
    return f" {AND} ".join(map(shlex.join, parts))


def _read(parts: Sequence[Sequence[str]]) -> list[kv_pb2.Change]:
    try:
        return [change for part in parts for change in read_changes(part)]
    except ValueError as fault:
        raise UsageError(str(fault)) from None


def _is_there(change: kv_pb2.Change, known: kvclient.Topology) -> bool:
    """Say whether a change adds a node that is a member already, at that place."""
    wanted = change.add_node
    return any((each.id, each.address) == (wanted.id, wanted.address) for each in known.members)


def _is_done(change: kv_pb2.Change, known: kvclient.Topology) -> bool:
    """Say whether the members are what a change was to make of them."""
    members = {member.id for member in known.members}
    comes, goes = change.add_node.id, change.remove_node.node
    if change.HasField("replace_node"):
        comes, goes = change.replace_node.by.id, change.replace_node.node
    return goes not in members and (not comes or comes in members)


# ---- the plan ----------------------------------------------------------------------------------


def show(found: kvclient.Plan) -> None:
    """Print a plan."""
    rows = [
        [node, f"{each.copies_before} -> {each.copies_after}",
         terminal.size(each.bytes_received) if each.bytes_received else "-",
         terminal.size(each.free_after) if each.copies_after else "-"]
        for node, each in found.by_node.items()
    ]  # fmt: skip
    if rows:
        terminal.table(_COLUMNS, rows, right="copies,receives,free after")
    print(_cost(found))
    if found.memory:
        print(f"A node that receives takes up to {terminal.size(found.memory)} more of memory")
    for warning in found.warnings:
        print(warning)


def _cost(found: kvclient.Plan) -> str:
    if not found.copies:
        return "no copy moves"
    times = f"about {_about(found.seconds)}, {_about(found.seconds_busy)} while clients are served"
    moved = f"{found.copies:,} of {found.copies_total:,} copies move"
    return f"{moved}, {terminal.size(found.bytes)}: {times}"


def _about(seconds: int) -> str:
    """Return an estimate, no more exact than it is."""
    for unit, length in (("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{round(seconds / length)} {unit}"
    return f"{seconds} s"
