"""The flags of the commands that change a cluster while it serves.

Decides how settings of cluster.toml are written as flags: by the same names, with the same values.
Laws: what is not named is not changed; a word is taken in whatever case it is written. Held by
tests/unit/cli/test_arguments.py. Leaves out what needs the cluster to judge: its nodes refuse that.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

from kvnode.cli.argument_types import Parser, seconds, whole
from kvnode.cli.errors import nearest

RESOLVE = ("majority", "newest", "siblings")
DURABILITY = ("fsync", "periodic")
WORDS = "changes"
"""What `plan`, `add` and their kind are told besides the flags below: in order, as it was typed.
The default has the flags that may be among it. Read by kvproto.change_syntax."""
_FLAGS_OF_CHANGES = (
    "--rack", "--weight", "--address", "--lost", "--accept-loss", "--n", "--r", "--w",
)  # fmt: skip
_REPLICAS_MAX = 32


def create(parser: Parser) -> None:
    """Declare what a new keyspace is like."""
    _settings(parser, "the usual")
    _timeout(parser, 10.0)


def alter(parser: Parser) -> None:
    """Declare what of a keyspace is to change."""
    _settings(parser, "as it is")
    _agreed(parser)
    _timeout(parser, 60.0)


def drop(parser: Parser) -> None:
    """Declare what is to go."""
    parser.add_argument("name", metavar="NAME", help="a keyspace")
    parser.add_argument("--yes", action="store_true", help="do it without asking")
    _timeout(parser, 10.0)


def listing(parser: Parser) -> None:
    """Declare how a list is shown."""
    parser.add_argument("--json", action="store_true", help="for programs; the form is stable")


def plan(parser: Parser) -> None:
    """Declare that changes are told."""
    _changes(
        parser,
        "CHANGE [and CHANGE …]",
        "CHANGE is what `add`, `remove`, `replace`, `set` or `keyspace alter` is told.",
    )


def change(usage: str, said: str) -> Callable[[Parser], None]:
    """Return what declares a change that is made."""

    def declare(parser: Parser) -> None:
        _changes(parser, f"{usage} [and CHANGE …]", said)
        _agreed(parser)

    return declare


def transfers(parser: Parser) -> None:
    """Declare what is wanted of what moves."""
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--watch", action="store_true", help="stay until all has moved")
    for order, said in (
        ("pause", "have no further partition begin to move"),
        ("resume", "go on"),
        ("cancel", "leave copies where they are, as far as they have not moved"),
    ):
        either.add_argument(
            f"--{order}", dest="order", action="store_const", const=order, help=said
        )
    listing(parser)


def _agreed(parser: Parser) -> None:
    parser.add_argument("--yes", action="store_true", help="do it without asking")
    parser.add_argument(
        "--detach", action="store_true", help="return once it is agreed on, not once all moved"
    )


def _changes(parser: Parser, usage: str, said: str) -> None:
    parser.usage = f"%(prog)s {usage} [FLAGS]"
    parser.epilog = said
    parser.set_defaults(**{WORDS: _FLAGS_OF_CHANGES})


def _settings(parser: Parser, otherwise: str) -> None:
    parser.add_argument("name", metavar="NAME", help="the keyspace")
    for letter, what in (
        ("n", "copies of each key"),
        ("r", "replicas that must answer a read"),
        ("w", "replicas that must hold a write durably"),
    ):
        parser.add_argument(
            f"--{letter}",
            type=whole("a whole number of replicas", 1, _REPLICAS_MAX),
            metavar="COUNT",
            help=f"{what} (default: {otherwise})",
        )
    either = parser.add_mutually_exclusive_group()
    either.add_argument(
        "--sloppy", action="store_true", default=None,
        help="other nodes may stand in for replicas that cannot be reached",
    )  # fmt: skip
    either.add_argument(
        "--strict", action="store_false", dest="sloppy", default=None, help="they may not"
    )
    parser.add_argument(
        "--resolve", type=_one_of(RESOLVE), metavar="HOW",
        help=f"which concurrent version wins: {', '.join(RESOLVE)}",
    )  # fmt: skip
    parser.add_argument(
        "--ttl", type=_ttl, metavar="SECONDS",
        help="how long values live that are written without a ttl of their own; 0: for ever",
    )  # fmt: skip
    parser.add_argument(
        "--durability", type=_one_of(DURABILITY), metavar="HOW",
        help=f"what an acknowledged write is: {', '.join(DURABILITY)}",
    )  # fmt: skip


def _timeout(parser: Parser, default: float) -> None:
    parser.add_argument(
        "--timeout", type=seconds, default=default, metavar="SECONDS",
        help="give up after this long (default: %(default)s)",
    )  # fmt: skip


def _one_of(words: tuple[str, ...]) -> Callable[[str], str]:
    """Return a reader of one of some words, in whatever case."""

    def read(text: str) -> str:
        word = text.strip().lower()
        if word not in words:
            told = f"expected {', '.join(words)}, got {text!r}{nearest(word, words)}"
            raise argparse.ArgumentTypeError(told)
        return word

    return read


def _ttl(text: str) -> int:
    """Read whole seconds, as cluster.toml has them; 0 for none."""
    if not text.strip().isascii() or not text.strip().isdigit():
        raise argparse.ArgumentTypeError(
            f"expected whole seconds, such as 3600 for an hour, or 0 for none, got {text!r}"
        )
    return int(text)


COMMANDS: dict[str, tuple[str, str, Callable[[Parser], None]]] = {
    "plan": ("Show what changes of members would move.", "changes.members:plan", plan),
    "add": (
        "Have a node join.",
        "changes.members:add",
        change(
            "[ID HOST:PORT] [--rack R] [--weight W]",
            "Without ID, in a cluster of `kvnode up`: makes and starts the next node.",
        ),
    ),
    "remove": (
        "Have a node leave, once others have its copies.",
        "changes.members:remove",
        change(
            "ID [--lost [--accept-loss]]",
            "--lost: its copies are gone. --accept-loss: also where too few others have them.",
        ),
    ),
    "replace": (
        "Have one node take another's place.",
        "changes.members:replace",
        change(
            "ID [NEW HOST:PORT] [--lost [--accept-loss]]",
            "Without NEW, in a cluster of `kvnode up`: makes and starts the next node.\n"
            "--lost: the old one's copies are gone.",
        ),
    ),
    "set": (
        "Change a node's weight, rack or address.",
        "changes.members:set_node",
        change(
            "ID [--weight W] [--rack R] [--address HOST:PORT]",
            "--weight 0: it stays a member, and owns nothing.",
        ),
    ),
    "recover": (
        "Go on where most nodes, or their disks, are lost for good.",
        "changes.members:recover",
        change(
            "[--lost ID,ID,…]",
            "All who are not named must answer; what only the lost ones had is given up.",
        ),
    ),
    "transfers": ("Show, pause or cancel what moves.", "changes.transfers:transfers", transfers),
    "keyspace list": ("Show all keyspaces.", "changes.keyspaces:show", listing),
    "keyspace create": ("Make a keyspace.", "changes.keyspaces:create", create),
    "keyspace alter": ("Change a keyspace's settings.", "changes.keyspaces:alter", alter),
    "keyspace drop": ("Give up a keyspace and all that is in it.", "changes.keyspaces:drop", drop),
}
"""With what each does, what carries it out, and what declares its flags."""
