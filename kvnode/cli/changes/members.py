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
from kvnode.cli import ask, interrupts, terminal
from kvnode.cli.arguments import Arguments, spelled
from kvnode.cli.changes import consent, transfers
from kvnode.cli.changes.newcomers import Newcomers
from kvnode.cli.cluster import description, target
from kvnode.cli.errors import CommandError, UsageError
from kvproto import kv_pb2
from kvproto.change_syntax import AND, parted, read_changes

_COLUMNS = ("node", "copies", "receives", "free after")


def plan(arguments: Arguments) -> int:
    """Show what changes would move."""
    with Newcomers(arguments.data) as made, target.client(arguments) as client:
        parts = _filled(parted(arguments.changes), made, arguments)
        wanted = _read(parts)
        made.start()
        show(client.plan(_joined(parts)))
        _suggest_lost(wanted, client.topology)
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
            while not _carry_out(parts, client, made, arguments):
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


def _carry_out(
    parts: Sequence[Sequence[str]], client: kvclient.Client, made: Newcomers, arguments: Arguments
) -> bool:
    """Show a plan, and have it done if that is agreed to; return False if it was out of date."""
    interrupts.set_outcome(interrupts.NOTHING_CHANGED)
    wanted = _joined(parts)
    found = client.plan(wanted)
    show(found)
    _suggest_lost(_read(parts), client.topology)
    if not arguments.yes:
        consent.require(client.topology.name if wanted.startswith("recover") else "")
    transfers.expect_change(arguments, "transfers")
    made.are_wanted = True  # also if it is interrupted: then they may be members
    try:
        client.change(found)
    except kvclient.KVError as error:
        made.are_wanted = error.outcome != "not applied"
        if isinstance(error, kvclient.StalePlan):
            return False
        raise
    return True


def _suggest_lost(changes: Sequence[kv_pb2.Change], known: kvclient.Topology) -> None:
    """Warn about each node that is to hand over its data but does not answer."""
    departures = [
        change.replace_node if change.HasField("replace_node") else change.remove_node
        for change in changes
    ]
    leaving = {departure.node for departure in departures if not departure.lost}
    names = {member.address: member.id for member in known.members if member.id in leaving}
    sys.stdout.flush()  # The warning belongs below the plan.
    for address, status in ask.statuses(names).items():
        if status in (ask.SILENT, ask.REFUSED):
            print(
                f"kvnode: {names[address]} does not answer, and this change cannot finish until it "
                "is back. If it is permanently gone, run the command with --lost",
                file=sys.stderr,
            )


def _filled(parts: list[list[str]], made: Newcomers, arguments: Arguments) -> list[list[str]]:
    """Give each `add` or `replace` that names no new node the next node of a local cluster."""
    for part in parts:
        names = [place for place, word in enumerate(part) if not word.startswith("--")]
        if part[:1] == ["add"] and (len(part) == 1 or part[1].startswith("--")):
            place, form = 1, "add ID HOST:PORT"
        elif part[:1] == ["replace"] and len(names) == 2:
            place, form = names[1] + 1, "replace ID NEW HOST:PORT"
        else:
            continue
        if arguments.seeds:
            raise UsageError(f"{part[0]}: with --seeds, name the node: {form}")
        node = made.name_next()
        part[place:place] = [node.id, node.address]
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
