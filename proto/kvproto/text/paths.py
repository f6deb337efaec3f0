"""Expands a leading `~` in the paths that no shell has seen, such as those in settings and URLs."""

from __future__ import annotations

import os
from pathlib import Path


def user_path(text: str | os.PathLike[str], base: Path | None = None) -> Path:
    """Return the path that a user means, relative to `base` or else to the working directory.

    A path that exists below a directory named `~` is not expanded, because it may hold a node's
    data or backups. The result never begins with `~`, so it can pass through here again.
    """
    literal = Path(text) if base is None else base / text
    if not os.path.lexists(literal) and (expanded := _expanded(text)) != os.fspath(text):
        return Path(expanded)
    return literal.absolute() if str(literal).startswith("~") else literal


def _expanded(text: str | os.PathLike[str]) -> str:
    return os.path.expanduser(text)  # noqa: PTH111 (Path would turn ./~ into ~)
