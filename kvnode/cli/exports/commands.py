"""The options of `kvnode import`, `export`, `save` and `watch`."""

from __future__ import annotations

import argparse

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    encoding,
    file_name,
    integer,
    key,
    path,
    seconds_or_never,
    separator,
    time_zone,
)
from kvnode.cli.arguments import Command


def _import(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.consistency(parser)
    parser.add_argument(
        "file",
        type=file_name,
        metavar="FILE",
        help="CSV, TSV or JSON; - for standard input; or redis://HOST:PORT[/DB] for a Redis server",
    )
    parser.add_argument(
        "--key", metavar="COLUMN",
        help="the column with the keys; without --value, each row is stored as a JSON object",
    )  # fmt: skip
    parser.add_argument("--value", metavar="COLUMN", help="the column with the values")
    parser.add_argument(
        "--number", action="append", metavar="COLUMN",
        help="store this column of a table as JSON numbers, and empty cells as null; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--boolean", action="append", metavar="COLUMN",
        help="store this column of a table as true or false, and empty cells as null; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--time", action="append", metavar="COLUMN",
        help="store this column of a table in RFC 3339, and empty cells as null; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--optional", action="append", metavar="COLUMN",
        help="leave this column's empty cells out, so that a model's default applies; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--last-wins", action="store_true",
        help="if rows with the same key differ, store the last one instead of refusing the file",
    )  # fmt: skip
    parser.add_argument(
        "--prefix", type=key, default=b"", metavar="P", help="prepend this to each key"
    )
    parser.add_argument(
        "--ttl", type=seconds_or_never, metavar="SECONDS|never",
        help="the TTL for rows without an expiry (default: the keyspace's TTL)",
    )  # fmt: skip
    expiry = parser.add_mutually_exclusive_group()
    expiry.add_argument(
        "--use-expiry", action="store_true",
        help="let a column expires or ttl set each row's expiry, and skip rows that have expired "
        "(default for an export)",
    )  # fmt: skip
    expiry.add_argument(
        "--ignore-expiry", action="store_true",
        help="treat the columns expires and ttl like any other, so that they set no expiry",
    )  # fmt: skip
    parser.add_argument(
        "--time-zone", type=time_zone, metavar="ZONE",
        help="the time zone of expiry times that have none, such as UTC or Europe/Paris",
    )  # fmt: skip
    parser.add_argument(
        "--encoding",
        type=encoding,
        metavar="E",
        help="the encoding of a file without a byte order mark (default: utf-8)",
    )
    parser.add_argument(
        "--separator", type=separator, metavar="C",
        help="the column separator (default: detect , ; | or tab)",
    )  # fmt: skip
    parser.add_argument(
        "--no-quotes", action="store_true", help="treat quotes in a table as ordinary characters"
    )
    header = parser.add_mutually_exclusive_group()
    header.add_argument(
        "--header-line", type=integer("a line number", 1, 1_000), metavar="N",
        help="the table's header is on this line; skip the lines above it (default: detect)",
    )  # fmt: skip
    header.add_argument(
        "--no-header", action="store_true",
        help="the table's first row is data, and its columns are called 1, 2 and so on; "
        "--key 0 uses the row numbers as keys",
    )  # fmt: skip
    parser.add_argument(
        "--pairs", action="store_true",
        help='each field of a JSON object is a key with its value, as in {"a": 1, "b": 2}',
    )  # fmt: skip


def _export(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.consistency(parser, default="each")
    flags.prefix(parser, "only keys with this prefix, and collections whose names have it")
    parser.add_argument(
        "--out", type=file_name, metavar="FILE",
        help="write this file atomically (default: standard output)",
    )  # fmt: skip
    parser.add_argument(
        "--format",
        choices=("json", "jsonl", "csv", "tsv"),
        help="the output format (default: from FILE's extension, or jsonl)",
    )


def _save(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.consistency(parser, default="each")
    flags.prefix(parser, "the key prefix; '' selects all keys", is_required=True)
    parser.add_argument("folder", type=path, metavar="DIR", help="the destination directory")
    flags.jobs(parser)


def _watch(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.region(parser)
    flags.prefix(parser, "only keys and collections with this prefix")
    parser.add_argument(
        "--snapshot", action="store_true",
        help="print all existing keys first, unless the cursor file has a cursor",
    )  # fmt: skip
    parser.add_argument(
        "--cursor-file", type=path, metavar="FILE",
        help="continue from the cursor in this file, and update it after each page",
    )  # fmt: skip
    parser.add_argument(
        "--shard", type=_shard, default=(0, 1), metavar="I/M",
        help="only part I of M disjoint parts of the keyspace, counted from 0",
    )  # fmt: skip
    parser.add_argument(
        "--until-caught-up", action="store_true", help="exit once all earlier writes are printed"
    )
    parser.set_defaults(collection=None)


def _shard(text: str) -> tuple[int, int]:
    """Parse the argument of --shard."""
    index, _, shards = text.partition("/")
    if not (index.isdecimal() and shards.isdecimal() and int(index) < int(shards)):
        raise argparse.ArgumentTypeError(f"expected I/M with I below M, such as 0/4, got {text!r}")
    return int(index), int(shards)


COMMANDS = {
    "watch": Command("Print the changes of keys as JSON Lines.", "exports.watch:watch", _watch),
    "import": Command(
        "Store a CSV, TSV or JSON file, or a Redis database.",
        "exports.importing:import_rows",
        _import,
    ),
    "export": Command(
        "Write keys and values as JSON, CSV or TSV.", "exports.exporting:export", _export
    ),
    "save": Command("Write values to files; the inverse of load.", "exports.saving:save", _save),
}
