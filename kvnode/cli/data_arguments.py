"""The flags of the commands that read and write keys.

Laws: those of kvnode/cli/arguments.py, whose part this is. Held by
tests/unit/cli/test_arguments.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    encoding,
    key,
    seconds,
    seconds_or_never,
    separator,
    time_zone,
    whole,
)


def _request(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 5.0)
    parser.add_argument(
        "--in", dest="collection", type=key, metavar="C", help="the collection that K is in"
    )
    flags.one_key(parser)


def _get(parser: Parser) -> None:
    _request(parser)
    flags.quorum(parser, "r", "answer")
    parser.add_argument(
        "--explain", action="store_true", help="show what each replica said and what decided"
    )


def _write(parser: Parser) -> None:
    _request(parser)
    flags.quorum(parser, "w", "hold the write durably")


def _incr(parser: Parser) -> None:
    _write(parser)
    parser.add_argument(
        "by",
        type=int,
        nargs="?",
        default=1,
        metavar="BY",
        help="how much, also below 0 (default: %(default)s)",
    )
    parser.add_argument(
        "--ttl",
        type=_lifetime,
        metavar="SECONDS",
        help="expire after this long, if it has no expiry yet",
    )


def _touch(parser: Parser) -> None:
    _write(parser)
    parser.add_argument(
        "--ttl", type=_lifetime, metavar="SECONDS",
        help="how long it lives from now on (default: as the keyspace says, else for ever)",
    )  # fmt: skip


def _lifetime(text: str) -> float:
    """Parse a --ttl: seconds, or `never`, which overrides the keyspace's default TTL."""
    return math.inf if text == "never" else seconds(text)


def _ttl(parser: Parser) -> None:
    _request(parser)
    flags.quorum(parser, "r", "answer")


def _put(parser: Parser) -> None:
    _write(parser)
    parser.add_argument("value", metavar="V", help="the value; @FILE for a file's; - for stdin")
    parser.add_argument(
        "--ttl", type=_lifetime, metavar="SECONDS", help="expire after this long, or `never`"
    )
    parser.add_argument(
        "--raw", action="store_true", help="V is the value itself, also if it begins with @ or is -"
    )


def _files(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument("folder", type=Path, metavar="DIR", help="a folder of files")
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P", help="put this before each file's key"
    )
    _jobs(parser)


def _jobs(parser: Parser) -> None:
    parser.add_argument(
        "--jobs", type=whole("a whole number", 1, 1024), default=64, metavar="N",
        help="how many requests are in flight at once (default: %(default)s)",
    )  # fmt: skip


def _keys(parser: Parser) -> None:
    _count(parser)
    _listing(parser)


def _collections(parser: Parser) -> None:
    _scan(parser)
    _listing(parser)
    parser.set_defaults(collection=None)


def _listing(parser: Parser) -> None:
    parser.add_argument(
        "--limit",
        type=whole("a whole number", 1, 1 << 60),
        metavar="N",
        help="print at most so many",
    )
    parser.add_argument(
        "--cursor", metavar="C", help="go on where an earlier one ended, as it said"
    )
    parser.add_argument(
        "-0", "--null", action="store_true",
        help="print each key as it is, and a NUL after it, for `xargs -0`",
    )  # fmt: skip


def _range(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.quorum(parser, "r", "answer")
    parser.add_argument("collection", type=key, metavar="COLLECTION", help="whose keys")
    parser.add_argument("start", type=key, nargs="?", metavar="START", help="the first of them")
    parser.add_argument(
        "end", type=key, nargs="?", metavar="END",
        help="the end key, exclusive; an empty one matches nothing (default: no bound)",
    )  # fmt: skip
    parser.add_argument("--reverse", action="store_true", help="the last one first")
    parser.add_argument(
        "--limit", type=whole("a whole number", 1, 1 << 60), metavar="N", help="at most so many"
    )
    parser.add_argument("--delete", action="store_true", help="delete them all, and say how many")


def _count(parser: Parser) -> None:
    _scan(parser)
    parser.add_argument("--in", dest="collection", type=key, metavar="C", help="of this collection")


def _scan(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.quorum(parser, "r", "answer")
    parser.add_argument(
        "prefix", type=key, nargs="?", default=b"", metavar="PREFIX", help="how the keys begin"
    )


def _import(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument("file", metavar="FILE", help="CSV, TSV or JSON; - for standard input")
    parser.add_argument(
        "--key", metavar="COLUMN",
        help="the column with the keys; without --value, each row is stored as a JSON object",
    )  # fmt: skip
    parser.add_argument("--value", metavar="COLUMN", help="the column with the values")
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P", help="put this before each key"
    )
    parser.add_argument(
        "--ttl", type=seconds_or_never, metavar="SECONDS|never",
        help="for rows without an expiry (default: the keyspace's TTL)",
    )  # fmt: skip
    parser.add_argument(
        "--ignore-expiry", action="store_true", help="treat the columns expires and ttl as data"
    )
    parser.add_argument(
        "--time-zone", type=time_zone, metavar="ZONE",
        help="for expiry times that name none, such as UTC or Europe/Paris",
    )  # fmt: skip
    parser.add_argument(
        "--encoding", type=encoding, metavar="E", help="of the file, if it is neither UTF-8 nor -16"
    )
    parser.add_argument(
        "--separator", type=separator, metavar="C",
        help="between the cells of a table (default: detect , ; | or tab)",
    )  # fmt: skip
    parser.add_argument(
        "--no-quotes", action="store_true", help="treat quotes in a table as ordinary characters"
    )


def _export(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument(
        "prefix", type=key, nargs="?", default=b"", metavar="PREFIX",
        help="only keys that begin so, and what is in collections whose keys do",
    )  # fmt: skip
    parser.add_argument(
        "--out", metavar="FILE", help="write here, once all is told (default: standard output)"
    )
    parser.add_argument(
        "--format", choices=("jsonl", "csv", "tsv"), help="default: by FILE's ending, else jsonl"
    )


def _save(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument("prefix", type=key, metavar="PREFIX", help="of the keys; may be ''")
    parser.add_argument("folder", type=Path, metavar="DIR", help="where the files go")
    _jobs(parser)


def _conflicts(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("--keyspace", metavar="NAME", help="only this one (default: all)")
    parser.add_argument(
        "--limit", type=whole("a whole number", 1, 1_000_000), default=1000, metavar="N",
        help="show at most this many of each kind (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument("--state", choices=("open", "settled"), help="only these (default: both)")


COMMANDS: dict[str, tuple[str, str, Callable[[Parser], None]]] = {
    "get": ("Print a key's value.", "data.requests:get", _get),
    "put": ("Store a value under a key.", "data.requests:put", _put),
    "delete": ("Delete a key.", "data.requests:delete", _write),
    "incr": ("Add to a counter, and print its number.", "data.counters:incr", _incr),
    "touch": ("Have a value live on, and print for how long.", "data.expiry:touch", _touch),
    "ttl": ("Print for how many seconds a value lives yet.", "data.expiry:ttl", _ttl),
    "keys": ("List keys.", "data.listing:keys", _keys),
    "collections": ("List collections.", "data.listing:collections", _collections),
    "range": ("Print keys and values of a collection, in order.", "data.ranges:show", _range),
    "count": ("Count keys.", "data.listing:count", _count),
    "import": (
        "Store the rows of a CSV, TSV or JSON file.",
        "exports.importing:import_rows",
        _import,
    ),
    "export": ("Write keys and values as JSON, CSV or TSV.", "exports.exporting:export", _export),
    "load": ("Store every file below a folder.", "data.files:load", _files),
    "save": ("Write values as files: the way back of load.", "exports.saving:save", _save),
    "verify": ("Compare a folder with the store, byte by byte.", "data.files:verify", _files),
    "conflicts": ("List keys with concurrent versions.", "data.conflicts:conflicts", _conflicts),
}
"""Of each the summary, what carries it out, and what declares its flags."""
OTHER_NAMES = {
    "del": "delete",
    "dump": "export",
    "list": "keys",
    "ls": "keys",
    "rm": "delete",
    "scan": "keys",
}
"""What people type who know other stores."""
