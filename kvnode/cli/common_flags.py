"""Options that several commands share."""

from __future__ import annotations

from pathlib import Path

from kvnode.cli.argument_types import (
    Parser,
    cluster_url,
    integer,
    key,
    path,
    seconds,
    unnamed_prefix,
)

DEFAULT_DATA = Path(".kvnode")
NODES_MAX = 200


class DefaultTimeout(float):
    """The value of --timeout if the user has not passed the option."""


class DefaultText(str):
    """The value of --keyspace or --consistency if the user has not passed the option."""

    __slots__ = ()


def local(parser: Parser) -> None:
    """Add --data, which selects a cluster on this machine."""
    parser.add_argument(
        "--data", type=path, default=DEFAULT_DATA, metavar="DIR",
        help="the directory of a cluster on this machine (default: %(default)s)",
    )  # fmt: skip


def cluster(parser: Parser) -> None:
    """Add the options that select a cluster and the credentials for it."""
    local(parser)
    parser.add_argument(
        "--seeds", type=cluster_url, dest="url", metavar="HOST:PORT,…",
        help="connect to these nodes or this kvnode:// URL instead of the nodes in --data; one "
            "reachable node is enough (default without --data: KVNODE_URL)",
    )  # fmt: skip
    parser.add_argument(
        "--certs", type=path, metavar="DIR",
        help="the directory of TLS certificates (default: those in --data, or KVNODE_CERTS)",
    )  # fmt: skip
    parser.add_argument(
        "--user", metavar="NAME",
        help="connect as this user (default: KVNODE_USER, or admin); set KVNODE_PASSWORD to "
            "use a password",
    )  # fmt: skip


def keyspace(parser: Parser) -> None:
    """Add --keyspace, for a command that works on the data of one keyspace."""
    parser.set_defaults(is_data_command=True)
    parser.add_argument(
        "--keyspace", default=DefaultText("default"), metavar="NAME",
        help="default: the keyspace in the URL, or %(default)s",
    )  # fmt: skip


def quorum(parser: Parser, letter: str, what: str) -> None:
    """Add --r or --w. `what` completes the help text."""
    parser.add_argument(
        f"--{letter}", type=integer("a whole number of replicas", 1, NODES_MAX), metavar="COUNT",
        help=f"how many replicas must {what} (default: the keyspace's)",
    )  # fmt: skip


def region(parser: Parser) -> None:
    """Add --region."""
    parser.add_argument(
        "--region", metavar="NAME",
        help="send requests to this region (default: that of the first node or seed)",
    )  # fmt: skip


def consistency(parser: Parser, *, default: str | None = None) -> None:
    """Add --consistency and --region."""
    shown = default or "the keyspace's level"
    parser.add_argument(
        "--consistency", choices=("local", "global", "each"), default=default,
        help="with several regions, wait for a majority in one region, of all replicas, or in each "
            f"region (default: {shown})",
    )  # fmt: skip
    region(parser)


def timeout(parser: Parser, default: float) -> None:
    """Add --timeout."""
    parser.add_argument(
        "--timeout", type=seconds, default=DefaultTimeout(default), metavar="SECONDS",
        help="give up after this long (default: %(default)s)",
    )  # fmt: skip


def one_key(parser: Parser) -> None:
    """Add the positional key argument."""
    parser.add_argument("key", type=key, metavar="K", help="the key")


def local_node(parser: Parser) -> None:
    """Add the arguments that select one node of a cluster on this machine."""
    local(parser)
    parser.add_argument("id", metavar="ID", help="a node id, such as n1")


def jobs(parser: Parser) -> None:
    """Add --jobs, the number of concurrent requests."""
    parser.add_argument(
        "--jobs", type=integer("a whole number", 1, 1024), default=64, metavar="N",
        help="how many requests are in flight at once (default: %(default)s)",
    )  # fmt: skip


def prefix(parser: Parser, text: str, *, is_required: bool = False) -> None:
    """Add PREFIX, and its named form for a prefix that may contain anything."""
    parser.add_argument(
        "prefix", type=unnamed_prefix, nargs=None if is_required else "?", default=b"",
        metavar="PREFIX", help=text,
    )  # fmt: skip
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P",
        help="in place of PREFIX; it is accepted even if it looks like a pattern",
    )  # fmt: skip
