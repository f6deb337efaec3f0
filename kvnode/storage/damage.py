"""Records the known damage of a store in a file next to its tables.

Dropping a corrupt part of the log leaves no other trace, so a crash right afterwards would hide the
loss. Every opening of the store reports the recorded damage until it is cleared.
kvnode.lifecycle.store_completeness acts on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvnode.storage.durable import remove_file, write_file

_FILE = "kvnode-damage"
LOSS = "lost: "


def note_damage(path: Path, damage: Sequence[str]) -> None:
    """Replace the recorded damage of the store at `path`."""
    write_file(path / _FILE, "".join(f"{' '.join(line.split())}\n" for line in damage))


def add_damage(path: Path, what: str) -> None:
    """Add a line to the recorded damage of the store at `path`."""
    note_damage(path, (*known_damage(path), what))


def add_loss(path: Path, what: str) -> None:
    """Record damage that may have cost records, at places that are not known."""
    add_damage(path, LOSS + what)


def has_loss(damage: Sequence[str]) -> bool:
    """Return whether recorded damage includes a line of `add_loss`."""
    return any(line.startswith(LOSS) for line in damage)


def described(damage: Sequence[str]) -> str:
    """Return recorded damage as a text for operators."""
    return "; ".join(line.removeprefix(LOSS) for line in damage)


def known_damage(path: Path) -> tuple[str, ...]:
    """Return the recorded damage of the store at `path`."""
    try:
        return tuple((path / _FILE).read_text("utf-8", "replace").splitlines())
    except FileNotFoundError:
        return ()


def forget_damage(path: Path) -> None:
    """Clear the recorded damage, after the node has acted on it."""
    remove_file(path / _FILE)
