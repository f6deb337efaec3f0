"""The options of the commands for hints, repair, tombstones and compaction."""

from __future__ import annotations

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    integer,
)
from kvnode.cli.arguments import Command


def _hints(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("--json", action="store_true", help="print JSON in a stable format")


def _wait_converged(parser: Parser) -> None:
    flags.cluster(parser)
    flags.timeout(parser, 60.0)


def _repair(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument(
        "--partition", type=integer("a partition", 0, 65_535), action="append", default=[],
        metavar="P", help="repair only this partition; may be repeated (default: all)",
    )  # fmt: skip
    either = parser.add_mutually_exclusive_group()
    either.add_argument(
        "--watch", action="store_true", help="show the running repair without starting one"
    )
    either.add_argument("--cancel", action="store_true", help="cancel the running repair")


def _compact(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("nodes", nargs="*", metavar="ID", help="the nodes (default: all)")


def _why_not_reaped(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.one_key(parser)


COMMANDS = {
    "hints": Command(
        "Show the hints that each node has yet to deliver.", "repair.hints:hints", _hints
    ),
    "wait-converged": Command(
        "Wait until hints are delivered and replicas agree.", "repair.hints:wait", _wait_converged
    ),
    "repair": Command(
        "Compare all replicas and repair the differences.", "repair.repair:repair", _repair
    ),
    "compact": Command(
        "Reclaim the disk space of deleted data now.", "repair.compact:compact", _compact
    ),
    "why-not-reaped": Command(
        "Explain why a deleted key's tombstone is still stored.",
        "repair.tombstones:why_not_reaped",
        _why_not_reaped,
    ),
}
