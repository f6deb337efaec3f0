"""`kvnode plan`, `add`, `remove`, `replace`, `set`, `regroup` and `recover`: membership changes.

    kvnode remove n2 and add n6 10.0.0.6:7001

The nodes plan and perform the rebalancing. This module shows the plan and waits for the result.

Invariants:
- No data moves before the plan has been shown and confirmed.
- The plan that is carried out is the one that was shown.
- Adding a node that is already a member changes nothing.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence

import kvclient
from kvnode.cli import admin_rpc, interrupts, terminal, unconfirmed
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.changes import confirmation, transfers
from kvnode.cli.changes.new_nodes import NewNodes
from kvnode.cli.cluster import config_file, target
from kvnode.cli.errors import CommandError, UsageError
from kvnode.cli.repair.losses import accept_losses, statuses_of
from kvnode.cli.tables.losses import accepting_losses
from kvnode.reports import ailments
from kvproto import kv_pb2
from kvproto.text.change_syntax import AND, parted, read_changes

_COLUMNS = ("node", "copies", "receives", "free after")


def plan(arguments: Arguments) -> int:
    """Print the rebalancing plan for the given changes, without applying them."""
    with NewNodes(arguments.data) as made, target.client(arguments) as client:
        parts = _name_new_nodes(parted(arguments.changes), made, arguments)
        _parse_changes(parts)  # Report wrong usage before any node is started.
        made.start()
        _show_plan(parts, client)
    return 0


def add(arguments: Arguments) -> int:
    """Add a node to the cluster."""
    return _change("add", arguments)


def remove(arguments: Arguments) -> int:
    """Remove a node from the cluster."""
    return _change("remove", arguments)


def replace(arguments: Arguments) -> int:
    """Replace a node with a new one."""
    return _change("replace", arguments)


def set_node(arguments: Arguments) -> int:
    """Change a node's weight, rack or address."""
    return _change("set", arguments)


def regroup(arguments: Arguments) -> int:
    """Divide a cluster that is one large group into small groups."""
    return _change("regroup", arguments)


def recover(arguments: Arguments) -> int:
    """Form a new quorum after most nodes were lost, and accept the loss of damaged data."""
    with target.client(arguments) as client:
        statuses = statuses_of(client.topology)
        if losses := ailments.losses_in(statuses):
            print(
                f"This gives up the {ailments.lost_keys(losses)}. They will read as absent, and "
                "the nodes delete their damaged files. A backup can still be restored.",
                flush=True,
            )
        if not losses or arguments.changes or ailments.nodes_with(ailments.LOST_VOTE, statuses):
            carry_out(parted(["recover", *arguments.changes]), client, arguments)
        elif not arguments.yes:
            confirmation.require(client.topology.name)
        with accepting_losses(arguments, losses):
            accept_losses(client.topology, statuses, losses)
    return 0


def _change(verb: str, arguments: Arguments) -> int:
    with target.client(arguments) as client:
        return carry_out(parted([verb, *arguments.changes]), client, arguments)


def carry_out(parts: list[list[str]], client: kvclient.Client, arguments: Arguments) -> int:
    """Show the plan for the changes, apply it after confirmation, and wait for rebalancing."""
    with NewNodes(arguments.data) as made:
        parts = _name_new_nodes(parts, made, arguments)
        wanted = _parse_changes(parts)
        if all(_is_already_member(each, client.topology) for each in wanted):
            print("nothing to do: the node is already a member at that address")
            return 0
        made.start()
        while not _plan_and_apply(parts, client, made, arguments):
            print(
                "kvnode: the cluster has changed since that plan was made; planning again",
                file=sys.stderr,
            )
        config_file.update(arguments)
    if arguments.detach:
        shows = command_line("transfers --watch", arguments.data)
        print(f"change accepted; `{shows}` shows the progress")
        return 0
    transfers.await_all(client, arguments, wanted)
    for change in wanted:
        if node := change.remove_node.node or change.replace_node.node:
            print(f"removed {node}")
        elif region := change.add_region.name:
            print(f"added region {region}")
        elif region := change.remove_region.name:
            print(f"removed region {region}")
    return 0


def _plan_and_apply(
    parts: Sequence[Sequence[str]], client: kvclient.Client, made: NewNodes, arguments: Arguments
) -> bool:
    """Show a plan and apply it after confirmation; return False if the plan was stale."""
    interrupts.set_outcome(interrupts.NOTHING_CHANGED)
    found = _show_plan(parts, client)
    if not arguments.yes:
        is_grave = any(
            each.HasField("recover") or each.remove_region.lost for each in found.changes
        )
        confirmation.require(client.topology.name if is_grave else "")
    transfers.expect_change(arguments, "transfers")
    # Set this before the request, because the new nodes may have joined even if the command is
    # interrupted.
    made.may_have_joined = True
    try:
        result = client.change(found)
    except kvclient.KVError as error:
        made.may_have_joined = error.outcome != "not applied"
        if isinstance(error, kvclient.StalePlan):
            return False
        raise
    unconfirmed.report(result)
    return True


def _show_plan(parts: Sequence[Sequence[str]], client: kvclient.Client) -> kvclient.Plan:
    """Print and return the plan for the changes, with warnings on standard error."""
    changes = _parse_changes(parts)
    try:
        found = client.plan(_joined(parts))
    except kvclient.InvalidRequest as error:
        if advice := _advice_after_refusal(changes, client.topology):
            raise UsageError(f"{error}. {advice}") from error
        raise
    show(found)
    for node in _weighted_in_vain(changes, found, client.topology):
        print(
            f"The new weight of {node} changes nothing: it holds a replica of every partition "
            "either way. Weights matter only with more nodes than replicas, and a node that is "
            "alone in its rack may be needed for every partition"
        )
    sys.stdout.flush()  # Flush the plan first, so that the warnings on stderr appear below it.
    for node in _unresponsive(_handing_over(changes, client.topology), client.topology):
        print(
            f"kvnode: {node} is not responding, and this change cannot finish "
            "until it is back. If it is permanently gone, run the command with --lost",
            file=sys.stderr,
        )
    lost = _declared_lost(changes, client.topology)
    for status in _running(lost | _handing_over(changes, client.topology), client.topology):
        if warning := _departure_warning(status, is_lost=status.node in lost):
            print(f"kvnode: {warning}", file=sys.stderr)
    for node, address in _new_addresses(changes, client.topology).items():
        print(
            f"kvnode: {node} listens on the address in its own cluster.toml. It is unreachable at "
            f"{address} until that file has the new address and {node} has been restarted. "
            "With TLS, a new host also needs a new certificate from `kvnode certs`",
            file=sys.stderr,
        )
    return found


def _weighted_in_vain(
    changes: Sequence[kv_pb2.Change], found: kvclient.Plan, known: kvclient.Topology
) -> list[str]:
    """Return the members that get a new weight, and have every partition before and afterwards."""
    weighted = {change.set_node.id for change in changes if change.weighs}
    return [
        node
        for node, each in found.by_node.items()
        if node in weighted and each.copies_before == each.copies_after == known.partitions
    ]


def _departure_warning(status: kv_pb2.Status, *, is_lost: bool) -> str:
    """Return the warning about the removal of a node that is running, or "" if none is needed."""
    node = status.node
    loss = f"--lost treats it as dead: writes that only {node} has will be lost"
    if status.state != "refusing":
        advice = "Leave out --lost to let it hand over its data"
        return f"{node} is up, but {loss}. {advice}" if is_lost else ""
    refuses = f"{node} is not accepting requests ({status.why})"
    if is_lost:
        return f"{refuses}, and {loss}"
    return (
        f"{refuses}, and this change may not finish until that is fixed. "
        "If the node is permanently gone, run the command with --lost"
    )


def _advice_after_refusal(changes: Sequence[kv_pb2.Change], known: kvclient.Topology) -> str:
    """Return advice on using --lost for the unresponsive nodes in a rejected change, or "" if there
    are none.
    """
    removed = {change.remove_node.node for change in changes}
    sentences = []
    for node in _unresponsive(_handing_over(changes, known), known):
        advice = f"{node} is not responding. If it is permanently gone, run the command with --lost"
        if node in removed:
            advice += f", or replace it with `kvnode replace {node} NEW HOST:PORT --lost`"
        sentences.append(advice)
    return ". ".join(sentences)


def _handing_over(changes: Sequence[kv_pb2.Change], known: kvclient.Topology) -> set[str]:
    """Return the nodes that are to leave without --lost, and so must hand over their data."""
    return {node for node, is_lost in _departures(changes, known) if not is_lost}


def _declared_lost(changes: Sequence[kv_pb2.Change], known: kvclient.Topology) -> set[str]:
    """Return the nodes that are removed or replaced with --lost."""
    return {node for node, is_lost in _departures(changes, known) if is_lost}


def _departures(
    changes: Sequence[kv_pb2.Change], known: kvclient.Topology
) -> list[tuple[str, bool]]:
    """Return each node that is removed or replaced, and whether it is declared lost."""
    departures = [
        change.replace_node if change.HasField("replace_node") else change.remove_node
        for change in changes
    ]
    regions = {change.remove_region.name: change.remove_region.lost for change in changes}
    return [
        *((departure.node, departure.lost) for departure in departures if departure.node),
        *((each.id, regions[each.region]) for each in known.members if each.region in regions),
    ]


def _new_addresses(changes: Sequence[kv_pb2.Change], known: kvclient.Topology) -> dict[str, str]:
    """Return the new address of each member that does not respond there yet."""
    current = {member.id: member.address for member in known.members}
    names = {
        wanted.address: wanted.id
        for wanted in (change.set_node for change in changes)
        if wanted.address and wanted.address != current.get(wanted.id)
    }
    arrived = {status.node for status in _responding(names)}
    return {node: address for address, node in names.items() if node not in arrived}


def _running(nodes: set[str], known: kvclient.Topology) -> list[kv_pb2.Status]:
    """Return the status of each of `nodes` that responds at its address."""
    return _responding({each.address: each.id for each in known.members if each.id in nodes})


def _responding(names: dict[str, str]) -> list[kv_pb2.Status]:
    """Return the status from each address at which the node with the given id responds."""
    try:
        statuses = admin_rpc.statuses(names)
    except CommandError:  # A lost node's unusable certificate must not prevent its removal.
        return []
    return [
        status
        for address, status in statuses.items()
        if not isinstance(status, str) and status.node == names[address]
    ]


def _unresponsive(nodes: set[str], known: kvclient.Topology) -> list[str]:
    """Return the members among `nodes` that do not respond."""
    names = {member.address: member.id for member in known.members if member.id in nodes}
    return [
        names[address]
        for address, status in admin_rpc.statuses(names).items()
        if status in (admin_rpc.TIMED_OUT, admin_rpc.REFUSED)
    ]


def _name_new_nodes(
    parts: list[list[str]], made: NewNodes, arguments: Arguments
) -> list[list[str]]:
    """Insert a generated id and address into each `add` or `replace` that names no new node. This
    works only for a local cluster.
    """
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


def _parse_changes(parts: Sequence[Sequence[str]]) -> list[kv_pb2.Change]:
    try:
        return [change for part in parts for change in read_changes(part)]
    except ValueError as fault:
        raise UsageError(str(fault)) from None


def _is_already_member(change: kv_pb2.Change, known: kvclient.Topology) -> bool:
    """Return whether a change adds a node that is already a member at that address."""
    wanted = change.add_node
    return any(
        (each.id, each.address) == (wanted.id, wanted.address)
        and wanted.region in ("", each.region)
        for each in known.members
    )


# ---- the plan ----------------------------------------------------------------------------------


def show(found: kvclient.Plan) -> None:
    """Print a plan."""
    rows = [
        [node, f"{each.copies_before} -> {each.copies_after}",
         terminal.size(each.bytes_received) if each.bytes_received else "-",
         terminal.size(each.free_after) if each.copies_after and each.free_after else "-"]
        for node, each in found.by_node.items()
    ]  # fmt: skip
    if rows:
        terminal.table(_COLUMNS, rows, right="copies,receives,free after")
    print(_cost(found))
    if found.memory:
        print(f"Each receiving node needs up to {terminal.size(found.memory)} of additional memory")
    for warning in found.warnings:
        print(warning)


def _cost(found: kvclient.Plan) -> str:
    if not found.copies:
        return "no data to move"
    idle, busy = _rough_duration(found.seconds), _rough_duration(found.seconds_busy)
    times = f"about {idle} idle, {busy} under load"
    moved = f"{found.copies:,} of {found.copies_total:,} partition replicas to move"
    return f"{moved}, {terminal.size(found.bytes)}: {times}"


def _rough_duration(seconds: int) -> str:
    """Format an estimated duration, rounded to a coarse unit."""
    for unit, length in (("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{round(seconds / length)} {unit}"
    return f"{seconds} s"
