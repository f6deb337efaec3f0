"""The options of `kvnode backup` and `kvnode restore`."""

from __future__ import annotations

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    integer,
    key,
    path,
)
from kvnode.cli.arguments import Command


def _backup(parser: Parser) -> None:
    _folder(parser, "the backup directory; it is created if needed")
    flags.consistency(parser, default="each")
    parser.add_argument(
        "--verify",
        action="store_true",
        help="verify the checksums of all backups in DIR instead of taking one",
    )
    parser.add_argument(
        "--keep", type=integer("a whole number of backups", 1, 1_000_000), metavar="N",
        help="after the backup, or earlier if the disk is full, keep only this cluster's latest N "
            "backups of each keyspace",
    )  # fmt: skip
    parser.add_argument(
        "--all-clusters", action="store_true",
        help="with --keep: also count and remove the backups of other clusters",
    )  # fmt: skip
    parser.add_argument(
        "--list", action="store_true", help="list the backups in DIR instead of taking one"
    )
    parser.add_argument("--json", action="store_true", help="with --list: print JSON")


def _restore(parser: Parser) -> None:
    _folder(parser, "the backup directory")
    flags.region(parser)
    parser.add_argument(
        "--snapshot", metavar="NAME", help="a name from `backup --list`, or latest (the default)"
    )
    parser.add_argument(
        "--from-cluster",
        metavar="ID",
        help="the cluster to restore, if DIR holds backups of several",
    )
    parser.add_argument(
        "--into", metavar="NAME", help="restore the keyspace given by --keyspace under this name"
    )
    parser.add_argument(
        "--missing", action="store_true",
        help="restore only the keys that are absent, while applications keep writing",
    )  # fmt: skip
    parser.add_argument(
        "--prefix", type=key, metavar="P",
        help="with --missing: only keys with this prefix, and collections whose names have it",
    )  # fmt: skip
    parser.add_argument(
        "--dry-run", action="store_true",
        help="with --missing: list the keys that would be restored, and change nothing",
    )  # fmt: skip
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
    parser.add_argument("folder", type=path, metavar="DIR", help=what)
    parser.add_argument(
        "--keyspace", action="append", default=[], metavar="NAME",
        help="only this keyspace; may be repeated (default: all)",
    )  # fmt: skip


COMMANDS = {
    "backup": Command(
        "Back up all keyspaces, or list or verify backups.", "backup.create:backup", _backup
    ),
    "restore": Command("Restore keyspaces from a backup.", "backup.restore:restore", _restore),
}
