"""`kvnode completion`: prints a completion script, which shtab derives from the commands' parsers.

The script is static, so pressing Tab never waits for Python to start.
"""

from __future__ import annotations

import argparse
import signal

import shtab

from kvnode import __version__
from kvnode.cli.argument_types import Parser, path, signal_number
from kvnode.cli.arguments import CHANGE_WORDS, Arguments
from kvnode.cli.commands import ALIASES, COMMANDS

_FILE_METAVARS = ("F", "FILE")
_DIRECTORY = {**shtab.DIRECTORY, "zsh": "_path_files -/"}
"""shtab's own action for zsh falls back to files when no directory matches."""


def completion(arguments: Arguments) -> int:
    """Print the completion script for a shell."""
    print(shtab.complete(_parser_tree(), arguments.shell))
    return 0


def _parser_tree() -> Parser:
    """Return one parser that has every command as a subparser."""
    root = Parser(prog="kvnode")
    root.add_argument("--version", action="version", version=__version__)
    groups = {"": root.add_subparsers()}
    for name, command in COMMANDS.items():
        group, _, word = name.rpartition(" ")
        if group not in groups:
            groups[group] = groups[""].add_parser(group, help=f"Manage {group}s.").add_subparsers()
        aliases = [alias for alias, meant in ALIASES.items() if meant == name]
        parser = groups[group].add_parser(word, aliases=aliases, help=command.summary)
        command.declare(parser)
        for flag in parser.get_default(CHANGE_WORDS) or ():
            parser.add_argument(flag, action="count")  # Each of several changes may have the flag.
        for action in parser._actions:  # noqa: SLF001 (argparse offers no other way to list them)
            _set_candidates(action)
    return root


def _set_candidates(action: argparse.Action) -> None:
    """Give shtab the values to offer for an argument."""
    if action.metavar == "DIR":
        vars(action)["complete"] = _DIRECTORY
    elif action.type is path or action.metavar in _FILE_METAVARS:
        vars(action)["complete"] = shtab.FILE
    elif action.type is signal_number:
        action.choices = [each.name.removeprefix("SIG") for each in signal.Signals]
    elif not action.option_strings and not action.choices:
        # Without the guard, zsh takes the start of an option for this positional argument.
        vars(action)["complete"] = {"zsh": f"_guard '^-*' {action.dest}"}
