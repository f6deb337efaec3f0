"""What is known to be wrong with a store, in a file beside its tables.

The dropped part of a log leaves no other trace, so a crash right after would hide it. What is noted
here is told by every opening of the store until it is forgotten. Tests:
tests/unit/storage/test_engine.py, test_rebuild.py. What damage means:
kvnode.runtime.lifecycle.store_completeness.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvnode.storage.durable import remove_file, write_file

_FILE = "kvnode-damage"


def note_damage(path: Path, damage: Sequence[str]) -> None:
    """Have every opening of the store at `path` tell this damage, and no other."""
    write_file(path / _FILE, "".join(f"{' '.join(line.split())}\n" for line in damage))


def add_damage(path: Path, what: str) -> None:
    """Have every opening of the store at `path` tell this damage too."""
    note_damage(path, (*known_damage(path), what))


def known_damage(path: Path) -> tuple[str, ...]:
    """Return the damage that openings of the store at `path` tell."""
    try:
        return tuple((path / _FILE).read_text(encoding="utf-8").splitlines())
    except FileNotFoundError:
        return ()


def forget_damage(path: Path) -> None:
    """It has been told to whom it concerns."""
    remove_file(path / _FILE)
