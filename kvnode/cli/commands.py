"""The table of all commands, grouped as `kvnode --help` shows them.

Every run imports the `commands` module of each package. Those modules therefore only declare
options, and must not import their handlers or anything else that is slow to load.
"""

from __future__ import annotations

from kvnode.cli.access import commands as access
from kvnode.cli.argument_types import Parser
from kvnode.cli.arguments import Command, build_parser
from kvnode.cli.backup import commands as backup
from kvnode.cli.changes import commands as changes
from kvnode.cli.cluster import commands as cluster
from kvnode.cli.data import commands as data
from kvnode.cli.exports import commands as exports
from kvnode.cli.load import commands as load
from kvnode.cli.repair import commands as repair
from kvnode.cli.tables import commands as tables


def _completion(parser: Parser) -> None:
    parser.add_argument("shell", choices=("bash", "zsh"), help="the shell that loads the script")


COMMANDS: dict[str, Command] = {
    name: command
    for package in (cluster, data, tables, exports, backup, changes, repair, access, load)
    for name, command in package.COMMANDS.items()
} | {
    "demo": Command("Show the design at work on a temporary cluster.", "demo:demo", lambda _: None),
    "completion": Command("Print a shell completion script.", "completion:completion", _completion),
}

GROUPS: dict[str, tuple[str, ...]] = {
    "Get started": ("demo", "completion"),
    "Run a cluster": ("up", "down", "start", "restart", "kill", "logs", "serve", "config"),
    "Read and write": (
        "get", "put", "delete", "incr", "next", "touch", "ttl", "keys", "count", "collections",
        "range", "watch",
    ),
    "Work with tables": ("table list", "table find", "table build"),
    "Import, export and back up": (
        "import", "export", "load", "save", "verify", "backup", "restore",
    ),
    "Manage keyspaces": ("keyspace list", "keyspace create", "keyspace alter", "keyspace drop"),
    "Scale and replace nodes": (
        "plan", "add", "remove", "replace", "set", "regroup", "transfers", "recover",
    ),
    "Manage regions": ("region add", "region remove", "region cut", "region heal", "region delay"),
    "Monitor and repair": (
        "status", "ring", "hints", "wait-converged", "repair", "conflicts", "why-not-reaped",
        "inspect", "compact",
    ),
    "Secure a cluster": ("certs", "user list", "user add", "user alter", "user remove"),
    "Inject faults on this machine": (
        "fault pause", "fault resume", "fault isolate", "fault partition", "fault slow",
        "fault wipe", "fault heal",
    ),
    "Benchmark and test": ("bench", "chaos"),
}  # fmt: skip
"""The command names under each heading of `kvnode --help`."""

ALIASES = {
    "del": "delete",
    "dump": "export",
    "list": "keys",
    "ls": "keys",
    "rm": "delete",
    "scan": "keys",
}
"""Command names that are familiar from other databases."""

HINTS = {
    "stop": "`kvnode down` stops all nodes, and `kvnode kill ID --signal TERM` stops one",
    "version": "write `kvnode --version`",
    "pause": "write `kvnode fault pause ID`",
    "resume": "write `kvnode fault resume ID`",
    "isolate": "write `kvnode fault isolate ID`",
    "partition": "write `kvnode fault partition halves`",
    "slow": "write `kvnode fault slow ID MS`",
    "wipe": "write `kvnode fault wipe ID`",
    "heal": "write `kvnode fault heal`",
    "fault kill": "write `kvnode kill ID`",
    "expire": "write `kvnode touch K --ttl SECONDS`",
    "persist": "write `kvnode touch K --ttl never`",
    "exists": "write `kvnode ttl K`, which fails if the key is absent",
    "setex": "write `kvnode put K V --ttl SECONDS`",
    "setnx": "write `kvnode put K V --if-absent`",
    "incrby": "write `kvnode incr K BY`",
    "decr": "write `kvnode incr K -1`",
    "unlink": "write `kvnode delete K`",
    "dbsize": "write `kvnode count`",
    "type": "write `kvnode keys PREFIX --types`",
    "ping": "write `kvnode status`",
    "info": "write `kvnode status`",
}
"""What to write in place of commands that users expect, but that do not exist."""


def all_parsers() -> dict[str, Parser]:
    """Build the parser of every command, in the order of `kvnode --help`.

    This is for tools such as the generator of the CLI reference. A normal run builds one parser.
    """
    return {name: build_parser(name, COMMANDS[name]) for names in GROUPS.values() for name in names}
