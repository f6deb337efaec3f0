"""Builds a command's argument parser and reports wrong usage.

A wrong option or value is rejected before the command does anything. The error says what was
expected and suggests a close match. Checks that need the cluster's state, such as an r above n, are
left to the nodes. Each package declares its commands in its own `commands` module, and
`kvnode.cli.commands` collects them.
"""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any, NoReturn

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import Parser
from kvnode.cli.errors import UsageError, nearest
from kvproto.text.url import from_environment

Arguments = argparse.Namespace
CHANGE_WORDS = "changes"
"""The attribute that holds the unparsed arguments of `plan`, `add` and similar commands, in order.

Its default value lists the options that may appear among them. kvproto.text.change_syntax parses
them.
"""
_FLAG = re.compile(r"--?[^-\d\s.]\S*$|--\S+$")
"""Matches what argparse treats as an option: not a negative number, and without spaces."""
_DASHES = "\0--"
"""Stands for an argument `--` that is data, which argparse drops before Python 3.13. No real
argument has a NUL.
"""
_NO_PASSWORD_ARGUMENT = (
    "unexpected argument: --password takes no value, but prompts for one or reads it from a pipe"
)


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand of `kvnode`.

    Attributes:
        summary: The one-line description in `--help`.
        handler: The function that runs it, as module:function relative to kvnode.cli. The module is
            imported only when the command runs.
        declare: Adds the command's arguments to a parser.
    """

    summary: str
    handler: str
    declare: Callable[[Parser], None]


class _Parser(Parser):
    """An ArgumentParser that raises a one-line UsageError instead of exiting.

    It also reads `--` and optional positional arguments alike on all versions of Python.
    """

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message} (see `{self.prog} --help`)")

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        return super()._get_value(action, _revealed(arg_string))

    def _match_arguments_partial(
        self, actions: Sequence[argparse.Action], arg_strings_pattern: str
    ) -> list[int]:
        """Keep an optional positional argument open while options follow, as Python 3.13 does."""
        counts = super()._match_arguments_partial(actions, arg_strings_pattern)
        while counts and not counts[-1] and arg_strings_pattern.startswith("O", sum(counts)):
            counts.pop()
        return counts


class _Formatter(argparse.RawDescriptionHelpFormatter):
    """Shows an option that names each of its optional values as taking only those values."""

    def _format_args(self, action: argparse.Action, default_metavar: str) -> str:
        if action.nargs == "*" and isinstance(action.metavar, tuple):
            return f"[{' ['.join(action.metavar)}{']' * len(action.metavar)}"
        return super()._format_args(action, default_metavar)


def build_parser(name: str, command: Command) -> Parser:
    """Return the parser of one command."""
    parser = _Parser(
        prog=f"kvnode {name}",
        description=command.summary,
        allow_abbrev=False,
        formatter_class=_Formatter,
    )
    command.declare(parser)
    return parser


def parse(name: str, command: Command, words: Sequence[str]) -> Arguments:
    """Parse the arguments of a command.

    Raises:
        UsageError: An argument is missing, unknown or invalid.
    """
    parser = build_parser(name, command)
    _refuse_unknown_flags(parser, words)
    _drop_named_positionals(parser, words)
    arguments, extra = parser.parse_known_args(_with_hidden_dashes(words))
    extra = [_revealed(word) for word in extra]
    if CHANGE_WORDS in arguments:
        setattr(arguments, CHANGE_WORDS, extra)
    elif extra and "password" in arguments:
        parser.error(_NO_PASSWORD_ARGUMENT)
    elif extra:
        parser.error(f"unexpected {extra[0]!r}")
    if "url" in arguments:
        arguments.seeds = arguments.url and arguments.url.seeds
    return arguments


def _drop_named_positionals(parser: Parser, words: Sequence[str]) -> None:
    """Remove each positional argument for which the words have an option of the same name."""
    flags_given = {word.partition("=")[0] for word in takewhile("--".__ne__, words)}
    actions = parser._actions  # noqa: SLF001 (argparse offers no other way to list them)
    named = {each.dest for each in actions if flags_given.intersection(each.option_strings)}
    actions[:] = [each for each in actions if each.option_strings or each.dest not in named]


def _with_hidden_dashes(words: Sequence[str]) -> list[str]:
    """Replace each `--` that is an option's value, or that follows the first `--`."""
    end = words.index("--") + 1 if "--" in words else len(words)
    return [
        *(re.sub(r"^(--[^=]+=)--\Z", rf"\1{_DASHES}", word) for word in words[:end]),
        *(_DASHES if word == "--" else word for word in words[end:]),
    ]


def _revealed(word: str) -> str:
    # Any other word keeps its type, which marks a default.
    return word.replace(_DASHES, "--") if _DASHES in word else word


def _refuse_unknown_flags(parser: Parser, words: Sequence[str]) -> None:
    """Reject an unknown option before parsing, because argparse's error would blame the option's
    value instead.
    """
    actions = parser._actions  # noqa: SLF001 (argparse offers no other way to list them)
    known = [flag for action in actions for flag in action.option_strings]
    known += parser.get_default(CHANGE_WORDS) or ()
    takes_words = not all(action.option_strings for action in actions)
    for previous, word in pairwise(["", *words]):
        if word == "--":
            return
        flag = word.partition("=")[0]
        is_unknown = _FLAG.match(flag) and flag not in known
        is_password = word.startswith("--password=") or (is_unknown and previous == "--password")
        if is_password and "--password" in known:
            parser.error(_NO_PASSWORD_ARGUMENT)
        if is_unknown:
            name = parser.prog.removeprefix("kvnode ")
            dashed = "; put -- before an argument that starts with a dash" if takes_words else ""
            suggestion = _suggestion(flag, known)
            raise UsageError(f"unknown option {option_name(word)} for {name}{suggestion}{dashed}")


def option_name(word: str) -> str:
    """Return an option without its value. Other programs take a password as -pVALUE or -aVALUE."""
    return word[:2] if word.startswith(("-p", "-a")) else word.partition("=")[0]


def _suggestion(flag: str, known: Sequence[str]) -> str:
    """Suggest the closest known option, ignoring the leading dashes that all options share."""
    name = flag.lstrip("-")
    close = nearest(name, [one.removeprefix("--") for one in known if one.startswith("--")])
    return close.replace("'", "'--", 1)


def command_line(words: str, data: Path) -> str:
    """Return the command line that runs `words` on the cluster in `data`."""
    if data == flags.DEFAULT_DATA and not from_environment():
        return f"kvnode {words}"
    return f"kvnode {words} --data {shlex.quote(str(data))}"
