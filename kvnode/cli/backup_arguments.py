"""The flags of `kvnode backup` and `restore`.

Laws: those of kvnode/cli/arguments.py, whose part this is. Held by
tests/unit/cli/test_arguments.py.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import Parser, whole


def _backup(parser: Parser) -> None:
    _folder(parser, "of backups, or a new one")
    parser.add_argument(
        "--verify", action="store_true", help="take none; read all that there are, and compare"
    )
    parser.add_argument(
        "--keep", type=whole("a whole number of backups", 1, 1_000_000), metavar="N",
        help="afterwards remove all but the latest N of each keyspace of this cluster",
    )  # fmt: skip
    parser.add_argument(
        "--all-clusters", action="store_true",
        help="with --keep: also count and remove the backups of other clusters",
    )  # fmt: skip
    parser.add_argument("--list", action="store_true", help="take none; list the backups in DIR")
    parser.add_argument("--json", action="store_true", help="with --list: print JSON")


def _restore(parser: Parser) -> None:
    _folder(parser, "of backups")
    parser.add_argument(
        "--snapshot", metavar="NAME", help="a name from `backup --list`, or latest (the default)"
    )
    parser.add_argument(
        "--from-cluster", metavar="ID", help="if DIR holds backups of several clusters: which one"
    )
    parser.add_argument("--into", metavar="NAME", help="a name for the one keyspace of --keyspace")
    parser.add_argument(
        "--keep-settings", action="store_true",
        help="do not change the settings of keyspaces that exist",
    )  # fmt: skip
    parser.add_argument(
        "--users", action="store_true",
        help="create missing users (default: only in a full restore into another cluster)",
    )  # fmt: skip


def _folder(parser: Parser, what: str) -> None:
    flags.cluster(parser)
    flags.timeout(parser, 30.0)
    parser.add_argument("folder", type=Path, metavar="DIR", help=f"a folder {what}")
    parser.add_argument(
        "--keyspace", action="append", default=[], metavar="NAME",
        help="only this one; may be repeated (default: all)",
    )  # fmt: skip


COMMANDS: dict[str, tuple[str, str, Callable[[Parser], None]]] = {
    "backup": (
        "Save all keyspaces into a folder, or list or verify one.",
        "backup.taking:backup",
        _backup,
    ),
    "restore": ("Put back what a backup holds.", "backup.restoring:restore", _restore),
}
"""Of each the summary, what carries it out, and what declares its flags."""
