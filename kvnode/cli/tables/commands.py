"""The options of `kvnode table list`, `find` and `build`."""

from __future__ import annotations

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import Parser, integer
from kvnode.cli.arguments import Command


def _keyspace(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.timeout(parser, 30.0)
    flags.region(parser)


def _list(parser: Parser) -> None:
    _keyspace(parser)
    parser.add_argument(
        "table", nargs="?", metavar="TABLE", help="only this table (default: scan for all)"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _build(parser: Parser) -> None:
    _keyspace(parser)
    parser.add_argument("table", metavar="TABLE", help="the table's name")


def _find(parser: Parser) -> None:
    _build(parser)
    parser.add_argument("index", metavar="INDEX", help="the name of one of its indexes")
    parser.add_argument("value", metavar="VALUE", help="the value to find")
    parser.add_argument("--start", metavar="A", help="the first value of the order, inclusive")
    parser.add_argument("--end", metavar="B", help="the end of the order, exclusive")
    parser.add_argument("--reverse", action="store_true", help="print the last record first")
    parser.add_argument(
        "--limit", type=integer("a whole number", 1, 1 << 60), metavar="N",
        help="stop after N records",
    )  # fmt: skip
    parser.add_argument(
        "--json", action="store_true", help="print JSON Lines with the fields id and record"
    )
    parser.epilog = (
        "VALUE, A and B are read by the type that `kvnode table list` shows, and times are in ISO\n"
        "8601. For the type json, 9 is a number, true is a boolean, and '\"9\"' and ada are text."
    )


COMMANDS = {
    "table list": Command("List the tables and their indexes.", "tables.operations:show", _list),
    "table find": Command(
        "Print the records that have a value in an index.", "tables.operations:find", _find
    ),
    "table build": Command(
        "Complete and repair the indexes of a table.", "tables.operations:build", _build
    ),
}
