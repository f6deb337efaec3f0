"""The options of the commands that change the members or keyspaces of a running cluster.

Keyspace options have the same names and values as in cluster.toml, in any letter case. A setting
that is not given stays unchanged. The nodes validate anything that depends on the cluster's state.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    integer,
)
from kvnode.cli.arguments import CHANGE_WORDS, Command
from kvnode.cli.errors import nearest
from kvproto.text.sizes import parse_size

RESOLVE = ("majority", "newest", "siblings")


DURABILITY = ("fsync", "periodic")


CONSISTENCY = ("local", "global", "each")


EVICT = ("none", "lru")


_FLAGS_OF_CHANGES = (
    "--rack", "--weight", "--address", "--lost", "--accept-loss", "--n", "--r", "--w",
    "--region", "--replicas", "--home", "--consistency",
)  # fmt: skip


_REPLICAS_MAX = 32


def _create(parser: Parser) -> None:
    flags.cluster(parser)
    _settings(parser, ("3, or fewer in a smaller cluster", "a majority", "a majority"))
    flags.timeout(parser, 10.0)


def _alter(parser: Parser) -> None:
    flags.cluster(parser)
    _settings(parser, ("unchanged",) * 3)
    _confirmation(parser)
    flags.timeout(parser, 60.0)


def _drop(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("name", metavar="NAME", help="a keyspace")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    flags.timeout(parser, 10.0)


def _listing(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("--json", action="store_true", help="print JSON in a stable format")


def _plan(parser: Parser) -> None:
    flags.cluster(parser)
    _changes(
        parser,
        "CHANGE [and CHANGE …]",
        "CHANGE is an `add`, `remove`, `replace`, `set`, `regroup` or `keyspace alter` command\n"
        "with its arguments, such as `remove n2 --lost`. It can also be `region remove NAME`,\n"
        "or `region add NAME --replicas N` with an `add` for each of the region's nodes.",
    )


def _change(usage: str, text: str) -> Callable[[Parser], None]:

    def declare(parser: Parser) -> None:
        flags.cluster(parser)
        _changes(parser, f"{usage} [and CHANGE …]".lstrip(), text)
        _confirmation(parser)

    return declare


def _add_region(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("name", metavar="NAME", help="the new region")
    parser.add_argument(
        "--replicas", type=integer("a number of replicas", 1, _REPLICAS_MAX), metavar="N",
        help="the region's replicas of each key (default: 3, or its number of nodes if less)",
    )  # fmt: skip
    parser.add_argument(
        "--node", action="append", default=[], metavar="ID=HOST:PORT[,RACK]",
        help="a running node that waits to join; repeat this for each node",
    )  # fmt: skip
    parser.add_argument(
        "--consistency", action="append", default=[], metavar="[KEYSPACE=]LEVEL",
        help="with the second region, the level of one keyspace or of all: local, global or each",
    )  # fmt: skip
    parser.epilog = "Without --node, in a cluster from `kvnode up`, this starts a node per replica."
    _confirmation(parser)


def _remove_region(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("name", metavar="NAME", help="a region")
    parser.add_argument(
        "--home", metavar="REGION", help="the new home of the keyspaces whose home is this region"
    )
    parser.add_argument(
        "--lost", action="store_true", help="the region will never return; do not wait for its data"
    )
    parser.add_argument(
        "--accept-loss", action="store_true",
        help="with --lost, accept losing the writes that had not left the region",
    )  # fmt: skip
    _confirmation(parser)


def _transfers(parser: Parser) -> None:
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--watch", action="store_true", help="wait until rebalancing has finished")
    for order, text in (
        ("pause", "start no further partition transfers"),
        ("resume", "continue after --pause"),
        ("cancel", "cancel the transfers that have not finished"),
    ):
        either.add_argument(
            f"--{order}", dest="order", action="store_const", const=order, help=text
        )
    _listing(parser)


def _confirmation(parser: Parser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument(
        "--detach",
        action="store_true",
        help="exit when the change is accepted, without waiting for rebalancing",
    )


def _changes(parser: Parser, usage: str, text: str) -> None:
    parser.usage = f"%(prog)s {usage} [FLAGS]"
    parser.epilog = text
    parser.set_defaults(**{CHANGE_WORDS: _FLAGS_OF_CHANGES})


def _settings(parser: Parser, defaults: tuple[str, str, str]) -> None:
    parser.add_argument("name", metavar="NAME", help="the keyspace")
    for letter, what in (
        ("n", "the replication factor"),
        ("r", "replicas that must respond to a read"),
        ("w", "replicas that must acknowledge a write"),
    ):
        parser.add_argument(
            f"--{letter}",
            type=integer("a whole number of replicas", 1, _REPLICAS_MAX),
            metavar="COUNT",
            help=f"{what} (default: {defaults['nrw'.index(letter)]})",
        )
    either = parser.add_mutually_exclusive_group()
    either.add_argument(
        "--sloppy", action="store_true", default=None,
        help="sloppy quorum: fallback nodes may accept writes for unreachable replicas",
    )  # fmt: skip
    either.add_argument(
        "--strict",
        action="store_false",
        dest="sloppy",
        default=None,
        help="strict quorum: no fallback nodes",
    )
    parser.add_argument(
        "--resolve", type=_one_of(RESOLVE), choices=RESOLVE, metavar="HOW",
        help=f"which concurrent version wins: {', '.join(RESOLVE)}",
    )  # fmt: skip
    parser.add_argument(
        "--ttl", type=_whole_seconds, metavar="SECONDS",
        help="the default TTL, for values written without one; 0 means no expiry",
    )  # fmt: skip
    parser.add_argument(
        "--durability", type=_one_of(DURABILITY), choices=DURABILITY, metavar="HOW",
        help=f"when writes are synced to disk: {', '.join(DURABILITY)}",
    )  # fmt: skip
    either = parser.add_mutually_exclusive_group()
    either.add_argument(
        "--isolate-commands", action="store_true", default=None,
        help="isolate concurrent Redis commands on the same keys from each other",
    )  # fmt: skip
    either.add_argument(
        "--no-isolate-commands", action="store_false", dest="isolate_commands", default=None,
        help="let concurrent Redis commands interleave, which is faster",
    )  # fmt: skip
    parser.add_argument(
        "--feed", type=_whole_seconds, metavar="SECONDS",
        help="how long the change feed retains changes; 0 turns the feed off",
    )  # fmt: skip
    parser.add_argument(
        "--notify-keyspace-events", metavar="FLAGS",
        help="the flags of Redis's keyspace notifications, such as KEA; '' turns them off",
    )  # fmt: skip
    parser.add_argument(
        "--max-bytes", type=_size, metavar="SIZE",
        help="the limit on live keys and values per node, such as 5MB; 0 means no limit",
    )  # fmt: skip
    parser.add_argument(
        "--evict", type=_one_of(EVICT), choices=EVICT, metavar="HOW",
        help="at the limit, refuse writes (none) or evict the least recently used keys (lru)",
    )  # fmt: skip
    parser.add_argument(
        "--consistency", type=_one_of(CONSISTENCY), choices=CONSISTENCY, metavar="LEVEL",
        help="the quorum across regions: local, global or each",
    )  # fmt: skip
    parser.add_argument(
        "--home", metavar="REGION", help="the region in which conditional calls are proposed"
    )


def _one_of(words: tuple[str, ...]) -> Callable[[str], str]:
    """Return a parser that accepts one of `words`, in any letter case."""

    def read(text: str) -> str:
        word = text.strip().lower()
        if word not in words:
            message = f"expected {', '.join(words)}, got {text!r}{nearest(word, words)}"
            raise argparse.ArgumentTypeError(message)
        return word

    return read


def _size(text: str) -> int:
    try:
        return parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _whole_seconds(text: str) -> int:
    """Parse a duration in whole seconds, as in cluster.toml. 0 means none."""
    if not text.strip().isascii() or not text.strip().isdigit():
        raise argparse.ArgumentTypeError(
            f"expected whole seconds, such as 3600 for an hour, or 0 for none, got {text!r}"
        )
    return int(text)


COMMANDS = {
    "plan": Command(
        "Preview the rebalancing that a change would cause.", "changes.members:plan", _plan
    ),
    "add": Command(
        "Add a node to the cluster.",
        "changes.members:add",
        _change(
            "[ID HOST:PORT] [--region R] [--rack R] [--weight W]",
            "Without ID, in a cluster from `kvnode up`, this creates and starts a new node.",
        ),
    ),
    "remove": Command(
        "Move a node's data to other nodes and remove it.",
        "changes.members:remove",
        _change(
            "ID [--lost [--accept-loss]]",
            "--lost: the node is permanently gone; rebuild its data from other "
            "replicas.\n--accept-loss: proceed even if too few other replicas have the data.",
        ),
    ),
    "replace": Command(
        "Replace a node with a new one.",
        "changes.members:replace",
        _change(
            "ID [NEW HOST:PORT] [--lost [--accept-loss]]",
            "Without NEW, in a cluster from `kvnode up`, this creates and starts a new "
            "node.\n--lost: the old node is permanently gone; rebuild its data from other "
            "replicas.\n--accept-loss: proceed even if too few other replicas have the data.",
        ),
    ),
    "set": Command(
        "Change a node's weight, rack or address.",
        "changes.members:set_node",
        _change(
            "ID [--weight W] [--rack R] [--address HOST:PORT]",
            "--weight 0: the node remains a member but stores no partitions.",
        ),
    ),
    "regroup": Command(
        "Divide an upgraded cluster into groups.",
        "changes.members:regroup",
        _change(
            "",
            "A node then shares partitions with only a few peers. A new cluster has groups\n"
            "already. `kvnode plan regroup` shows how much data would move.",
        ),
    ),
    "transfers": Command(
        "Show, pause, resume or cancel rebalancing.", "changes.transfers:transfers", _transfers
    ),
    "recover": Command(
        "Recover after losing most nodes, or accept a data loss.",
        "changes.members:recover",
        _change(
            "[--lost ID,ID,…]",
            "Every node not listed in --lost must be reachable.\nData that only the lost "
            "nodes had is permanently lost.\nKeys that disk damage has destroyed on all "
            "replicas read as absent afterwards.",
        ),
    ),
    "region add": Command("Add a region with its nodes.", "changes.regions:add", _add_region),
    "region remove": Command(
        "Remove a region with its nodes.", "changes.regions:remove", _remove_region
    ),
    "keyspace list": Command(
        "List the keyspaces and their settings.", "changes.keyspaces:show", _listing
    ),
    "keyspace create": Command("Create a keyspace.", "changes.keyspaces:create", _create),
    "keyspace alter": Command("Change a keyspace's settings.", "changes.keyspaces:alter", _alter),
    "keyspace drop": Command(
        "Delete a keyspace and all its data.", "changes.keyspaces:drop", _drop
    ),
}
