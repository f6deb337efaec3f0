"""The options of the commands that read and write keys."""

from __future__ import annotations

import argparse

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    integer,
    key,
    path,
    seconds_or_never,
)
from kvnode.cli.arguments import Command


def _request(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 5.0)
    parser.add_argument(
        "--in",
        dest="collection",
        type=key,
        metavar="C",
        help="the collection (a named, sorted group of keys) that contains key K",
    )
    flags.one_key(parser)


def _get(parser: Parser) -> None:
    _request(parser)
    flags.consistency(parser)
    flags.quorum(parser, "r", "answer")
    parser.add_argument(
        "--explain",
        action="store_true",
        help="show each replica's response and how the result was chosen",
    )
    parser.add_argument(
        "--latest", action="store_true",
        help="do a linearizable read, which also finds the version for --if-version; a missing key "
        "exits with status 3, and a failed read with 1",
    )  # fmt: skip
    parser.add_argument(
        "--with-version", action="store_true",
        help="with --latest: print the version on a line before the value",
    )  # fmt: skip
    parser.add_argument(
        "--json", action="store_true",
        help="with --latest: print the version, value and expiry time as JSON",
    )  # fmt: skip


def _write(parser: Parser) -> None:
    _request(parser)
    flags.consistency(parser)
    flags.quorum(parser, "w", "acknowledge the write")


def _incr(parser: Parser) -> None:
    _write(parser)
    parser.add_argument(
        "by",
        type=int,
        nargs="?",
        default=1,
        metavar="BY",
        help="the amount to add, which may be negative (default: %(default)s)",
    )
    parser.add_argument(
        "--ttl",
        type=seconds_or_never,
        metavar="SECONDS",
        help="set this TTL if the counter has no expiry yet",
    )


def _touch(parser: Parser) -> None:
    _write(parser)
    parser.add_argument(
        "--ttl", type=seconds_or_never, metavar="SECONDS",
        help="the new TTL, or `never` (default: the keyspace's TTL, if it has one)",
    )  # fmt: skip


def _ttl(parser: Parser) -> None:
    _request(parser)
    flags.consistency(parser)
    flags.quorum(parser, "r", "answer")


def _put(parser: Parser) -> None:
    _write(parser)
    parser.add_argument(
        "value", metavar="V", help="the value, @FILE to read a file, or - to read standard input"
    )
    parser.add_argument(
        "--ttl", type=seconds_or_never, metavar="SECONDS", help="expire after this long, or `never`"
    )
    parser.add_argument(
        "--raw", action="store_true", help="take V and X literally, even if - or starting with @"
    )
    parser.add_argument("--if-absent", action="store_true", help="only if the key does not exist")
    _conditions(parser)


def _delete(parser: Parser) -> None:
    _write(parser)
    # The option is accepted so that the command can explain why it makes no sense here.
    parser.add_argument("--if-absent", action="store_true", help=argparse.SUPPRESS)
    _conditions(parser)
    parser.add_argument(
        "--raw", action="store_true", help="take X literally, even if it is - or starts with @"
    )


def _conditions(parser: Parser) -> None:
    parser.add_argument("--if-present", action="store_true", help="only if the key exists")
    parser.add_argument(
        "--if-version", type=_version, metavar="VERSION",
        help="only if the key has this version, from `get --latest` or a conditional put",
    )  # fmt: skip
    parser.add_argument(
        "--if-value", metavar="X",
        help="only if the key has this value; @FILE reads a file, and - reads standard input",
    )  # fmt: skip
    parser.add_argument(
        "--exclusive", action="store_true",
        help="with a condition: promise that the key gets no plain writes, which saves a round "
        "trip",
    )  # fmt: skip
    parser.add_argument(
        "--json", action="store_true", help="with a condition: print the outcome as JSON"
    )
    parser.epilog = (
        "With a condition, the command prints the new version. It exits with status 3 if the\n"
        "condition did not hold, and with status 4 if the outcome is unknown."
    )


def _version(text: str) -> int:
    """Parse the argument of --if-version."""
    if text == "0":
        raise argparse.ArgumentTypeError("no key has version 0; a put can use --if-absent instead")
    return integer("a version", 1, (1 << 64) - 1)(text)


def _files(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument("folder", type=path, metavar="DIR", help="a directory of files")
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P", help="prepend this to each file's key"
    )
    flags.jobs(parser)
    flags.consistency(parser)


def _keys(parser: Parser) -> None:
    _count(parser)
    _listing(parser)
    parser.add_argument(
        "--types", action="store_true", help="print each key's type and a tab before the key"
    )


def _collections(parser: Parser) -> None:
    _scan(parser)
    _listing(parser)
    parser.set_defaults(collection=None)


def _listing(parser: Parser) -> None:
    parser.add_argument(
        "--limit",
        type=integer("a whole number", 1, 1 << 60),
        metavar="N",
        help="print at most N names",
    )
    parser.add_argument(
        "--cursor", metavar="C", help="continue from the cursor that an earlier scan printed"
    )
    parser.add_argument(
        "-0", "--null", action="store_true",
        help="print keys unescaped and NUL-terminated, for `xargs -0`",
    )  # fmt: skip


def _range(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.consistency(parser)
    flags.quorum(parser, "r", "answer")
    parser.add_argument(
        "collection", type=key, metavar="NAME", help="a collection, or a typed key such as a hash"
    )
    parser.add_argument(
        "start", type=key, nargs="?", metavar="START", help="the start key, inclusive"
    )
    parser.add_argument(
        "end", type=key, nargs="?", metavar="END",
        help="the end key, exclusive; an empty one matches nothing (default: no bound)",
    )  # fmt: skip
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P", help="only keys with this prefix"
    )
    parser.add_argument("--reverse", action="store_true", help="use descending order")
    parser.add_argument(
        "--limit", type=integer("a whole number", 1, 1 << 60), metavar="N", help="stop after N keys"
    )
    parser.add_argument(
        "--delete", action="store_true", help="delete the keys and print their number"
    )
    parser.add_argument(
        "--to-end", action="store_true",
        help="with --delete: confirm that a START without END selects all keys from there on",
    )  # fmt: skip


def _count(parser: Parser) -> None:
    _scan(parser)
    parser.add_argument(
        "--in", dest="collection", type=key, metavar="C", help="scan this collection"
    )


def _scan(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.consistency(parser)
    flags.quorum(parser, "r", "answer")
    flags.prefix(parser, "only names with this prefix")


def _conflicts(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("--keyspace", metavar="NAME", help="only this keyspace (default: all)")
    parser.add_argument(
        "--limit", type=integer("a whole number", 1, 1_000_000), default=1000, metavar="N",
        help="show at most N unresolved (open) and N resolved (settled) conflicts (default: "
        "%(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--state",
        choices=("open", "settled"),
        help="only unresolved (open) or only resolved (settled) conflicts (default: both)",
    )


def _inspect(parser: Parser) -> None:
    flags.local_node(parser)
    flags.keyspace(parser)
    flags.one_key(parser)


COMMANDS = {
    "get": Command(
        "Print a key's value, or the members of a typed key.", "data.requests:get", _get
    ),
    "put": Command("Store a value under a key.", "data.requests:put", _put),
    "delete": Command("Delete a key.", "data.requests:delete", _delete),
    "incr": Command("Add to a counter and print its new value.", "data.counters:incr", _incr),
    "next": Command(
        "Take the next number of a sequence and print it.", "data.requests:next_number", _request
    ),
    "touch": Command("Set a key's TTL without changing its value.", "data.expiry:touch", _touch),
    "ttl": Command("Print a key's remaining TTL in seconds.", "data.expiry:ttl", _ttl),
    "keys": Command("List keys.", "data.listing:keys", _keys),
    "count": Command("Count keys.", "data.listing:count", _count),
    "collections": Command("List collections.", "data.listing:collections", _collections),
    "range": Command(
        "Print a collection in key order, or a typed key.", "data.ranges:show", _range
    ),
    "conflicts": Command(
        "List keys with concurrent versions.", "data.conflicts:conflicts", _conflicts
    ),
    "inspect": Command(
        "Show a key's record on a stopped node's disk.", "data.inspect:inspect", _inspect
    ),
    "load": Command("Store every file in a directory tree.", "data.files:load", _files),
    "verify": Command(
        "Compare a directory tree with the stored values.", "data.files:verify", _files
    ),
}
