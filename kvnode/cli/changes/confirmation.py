"""Asks the user to confirm a change. Any answer other than yes counts as no."""

from __future__ import annotations

import sys

from kvnode.cli import terminal
from kvnode.cli.errors import CommandError, UsageError


def require(word: str = "") -> None:
    """Ask for confirmation, and return only if the user gives it.

    Args:
        word: A word that must be typed instead of "yes", for especially dangerous changes.

    Raises:
        CommandError: The user declined, or standard input is not a terminal.
    """
    if sys.stdin is None or not terminal.is_terminal(sys.stdin):
        raise UsageError(
            "cannot ask for confirmation because stdin is not a terminal; pass --yes (nothing "
            "was changed)"
        )
    prompt = f"Type {word} to confirm: " if word else "Proceed? [y/N] "
    print(prompt, end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ({word.lower()} if word else {"y", "yes"}):
        raise CommandError("nothing was changed")
