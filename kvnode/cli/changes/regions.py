"""`kvnode region add` and `kvnode region remove`.

Both translate their options into the changes that `kvnode plan` accepts. These are then planned,
confirmed and awaited like changes of single nodes.
"""

from __future__ import annotations

import sys

import kvclient
from kvnode.cli import admin_rpc, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.changes import members
from kvnode.cli.cluster import target
from kvnode.cli.errors import UsageError


def add(arguments: Arguments) -> int:
    """Add a region with its nodes."""
    name = arguments.name
    if arguments.seeds and not arguments.node:
        raise UsageError("with --seeds, name each of the region's nodes: --node ID=HOST:PORT")
    replicas = arguments.replicas or min(3, len(arguments.node) or 3)
    nodes = [_node_words(text) for text in arguments.node] or [[]] * replicas
    with target.client(arguments) as client:
        levels = _levels(arguments, client.topology)
        parts = [
            *(["keyspace", "alter", each, "--consistency", levels[each]] for each in levels),
            ["region", "add", name, "--replicas", str(replicas)],
            *(["add", *words, "--region", name] for words in nodes),
        ]
        return members.carry_out(parts, client, arguments)


def remove(arguments: Arguments) -> int:
    """Remove a region with its nodes."""
    words = ["region", "remove", arguments.name]
    words += ["--lost"] * arguments.lost + ["--accept-loss"] * arguments.accept_loss
    words += ["--home", arguments.home] if arguments.home else []
    with target.client(arguments) as client:
        if arguments.lost and any(each.name == arguments.name for each in client.topology.regions):
            _show_lag(arguments.name, client.topology)
        return members.carry_out([words], client, arguments)


def _node_words(text: str) -> list[str]:
    node, _, place = text.partition("=")
    address, _, rack = place.partition(",")
    if not (node and address):
        raise UsageError(f"--node must be ID=HOST:PORT or ID=HOST:PORT,RACK, not {text!r}")
    return [node, address, *(["--rack", rack] if rack else [])]


def _levels(arguments: Arguments, known: kvclient.Topology) -> dict[str, str]:
    """Return the level of each keyspace, which the operator must choose with the second region."""
    if len(known.regions) > 1:
        if arguments.consistency:
            raise UsageError(
                "the cluster already has several regions: omit --consistency, and change a level "
                "with `kvnode keyspace alter`"
            )
        return {}
    levels = dict(text.rpartition("=")[::2] for text in arguments.consistency)
    usual = levels.pop("", "")
    for name in known.keyspaces:
        if name not in levels:
            levels[name] = usual or _prompt_for_level(name, arguments)
    return levels


def _prompt_for_level(keyspace: str, arguments: Arguments) -> str:
    choice = (
        "local waits for one region, global for a majority of all replicas, each for every region"
    )
    if arguments.yes or sys.stdin is None or not terminal.is_terminal(sys.stdin):
        raise UsageError(
            f"choose the level of keyspace {keyspace} with --consistency [KEYSPACE=]LEVEL: {choice}"
        )
    print(f"Level of keyspace {keyspace} ({choice}): ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip()


def _show_lag(region: str, known: kvclient.Topology) -> None:
    """Print how far the other regions are behind a lost one, which bounds the lost writes."""
    others = [member.address for member in known.members if member.region != region]
    statuses = [each for each in admin_rpc.statuses(others).values() if not isinstance(each, str)]
    links = [link for each in statuses for link in each.region_links if link.region == region]
    if not links:
        print(f"The lag of region {region} is unknown")
        return
    lag = terminal.seconds(max(link.lag_ms for link in links) / 1_000)
    if len(links) < len(others) or any(link.is_lag_partial for link in links):
        print(f"The lag of region {region} is at least {lag}, so older writes may be missing too")
    else:
        print(f"The lag of region {region} is {lag}, so its writes of the last {lag} may be lost")
