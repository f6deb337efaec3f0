"""Finds the command that was named, parses its arguments and calls it.

Importing this module imports nothing of the client, the node or rich, because every command pays
for these imports.
"""

from __future__ import annotations

import importlib
import os
import shlex
import sys

from kvnode import __version__
from kvnode.cli import interrupts
from kvnode.cli.arguments import Command, option_name, parse
from kvnode.cli.commands import ALIASES, COMMANDS, GROUPS, HINTS
from kvnode.cli.errors import WRONG_USAGE, UsageError, nearest
from kvnode.cli.selection import select_cluster
from kvproto.text.formatting import listed

_ABOUT = "kvnode: a leaderless, replicated key-value store"
_READ_ONLY = (
    "collections", "completion", "conflicts", "count", "get", "hints", "inspect", "keys",
    "keyspace list", "plan", "range", "ring", "status", "ttl", "user list", "verify",
    "why-not-reaped", "logs", "table find", "table list",
)  # fmt: skip
_LEAVE_CLUSTER_UNCHANGED = (*_READ_ONLY, "backup", "export", "save", "wait-converged", "watch")
_SET_OWN_OUTCOME = (
    "add", "bench", "delete", "down", "incr", "keyspace alter", "keyspace create", "keyspace drop",
    "kill", "load", "next", "put", "recover", "remove", "repair", "replace", "set", "start",
    "touch", "transfers", "up", "region add", "region remove", "region cut", "region heal",
    "region delay", "regroup", "restart", *(name for name in COMMANDS if name.startswith("fault ")),
)  # fmt: skip
_OUTCOMES = {
    **dict.fromkeys(_READ_ONLY, "the output is incomplete; nothing was changed"),
    **dict.fromkeys(_SET_OWN_OUTCOME, interrupts.NOTHING_CHANGED),
    "backup": "no backup was saved, and earlier backups are unchanged",
    "chaos": "the run is incomplete, so consistency was not checked",
    "demo": "the demo is incomplete, and its temporary cluster was removed",
    "export": "nothing was exported",
    "import": "nothing was imported",
    "restore": "nothing was restored",
    "save": "no file was written",
    "wait-converged": "the cluster may not have converged yet; the nodes continue to repair it",
}
"""For each command, the message to print if it is interrupted before it has set a more specific
one. An unlisted command is reported as possibly applied.
"""


def run(words: list[str]) -> int:
    """Run the command that `words` name, and return its exit status."""
    if not words:
        print(_help(), file=sys.stderr)
        return WRONG_USAGE
    if words[0] == "help":
        words = [*words[1:3], "--help"]
    name, *rest = words
    name = ALIASES.get(name, name)
    if name in {"-h", "--help"}:
        print(_help())
    elif name == "--version":
        print(f"kvnode {__version__}")
    else:
        return _run_command(name, rest)
    return 0


def _run_command(name: str, words: list[str]) -> int:
    """Run a command whose name has one word, or two as in `keyspace create`."""
    if name == "set" and len(words) == 2 and not any(word.startswith("-") for word in words):
        raise UsageError(
            f"`set` changes a node; to store a value, run `kvnode put {shlex.join(words)}`"
        )
    for typed in (name, " ".join([name, *words[:1]])):
        if typed in HINTS:
            raise UsageError(f"unknown command {typed!r}: {HINTS[typed]}")
    first = f"{name} "
    seconds = [each.removeprefix(first) for each in COMMANDS if each.startswith(first)]
    if not seconds:
        return _call(_command(name), name, words)
    if words[:1] in (["-h"], ["--help"]):
        print(_help(first))
        return 0
    if not words or words[0] not in seconds:
        got = f", got {words[0]!r}{nearest(words[0], seconds)}" if words else ""
        known = listed(seconds, last="or")
        raise UsageError(f"{name} needs a subcommand: {known}{got} (see `kvnode {name} --help`)")
    return _call(COMMANDS[first + words[0]], first + words[0], words[1:])


def _command(name: str) -> Command:
    if name in COMMANDS:
        return COMMANDS[name]
    if name.startswith("-"):
        suggestion = nearest(name, ("--version", "--help"))
        raise UsageError(
            f"unknown option {option_name(name)}{suggestion}; options go after the command "
            "(see `kvnode --help`)"
        )
    from kvnode.redis.commands import catalog  # noqa: F401, PLC0415 (slow; it fills the table)
    from kvnode.redis.execution import table  # noqa: PLC0415

    # The command whose name is closest to that of a Redis command does something else.
    is_redis = os.fsencode(name).upper() in table.COMMANDS | table.SUBCOMMANDS
    advice = ": send it with a Redis client" if is_redis else nearest(name, COMMANDS)
    raise UsageError(f"unknown command {name!r}{advice} (see `kvnode --help`)")


def _call(command: Command, name: str, words: list[str]) -> int:
    arguments = parse(name, command, words)
    module, _, function = command.handler.partition(":")
    # Delay Ctrl-C during the import, where C extensions would turn it into other errors.
    with interrupts.deferred():
        handler = getattr(importlib.import_module(f"kvnode.cli.{module}"), function)
    interrupts.set_outcome(_OUTCOMES.get(name, f"`kvnode {name}` may or may not have taken effect"))
    if "certs" not in arguments:
        return int(handler(arguments))
    from kvnode.cli.access.credentials import in_environment  # noqa: PLC0415 (not every command contacts nodes)

    if "url" in arguments:
        is_report = name == "transfers" and arguments.order is None
        select_cluster(arguments, is_read_only=is_report or name in _LEAVE_CLUSTER_UNCHANGED)
    with in_environment(arguments):
        return int(handler(arguments))


def _help(prefix: str = "") -> str:
    """Return the help text, which lists the commands that start with `prefix` by group."""
    width = max(len(name) for name in COMMANDS if name.startswith(prefix))
    usage = "usage: kvnode COMMAND [ARGUMENTS]     kvnode COMMAND --help     kvnode --version"
    lines = [_ABOUT, "", usage]
    for heading, names in GROUPS.items():
        if in_environment := [name for name in names if name.startswith(prefix)]:
            lines += ["", f"{heading}:"]
            lines += [f"  {name:<{width}} {COMMANDS[name].summary}" for name in in_environment]
    return "\n".join(lines)
