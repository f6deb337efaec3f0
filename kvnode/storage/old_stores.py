"""Keeps damaged files beside the store, for as long as they may hold the last copy of a key.

Each damaged store or log gets a directory of its own: `store.old`, then `store.old.2` and so on. An
old store shares its intact files with the current one through hard links, so it takes space only as
compactions replace those. kvnode.lifecycle.damaged_files decides when the directories are deleted.
"""

from __future__ import annotations

import shutil
from itertools import count
from pathlib import Path

from kvnode.storage.durable import make_folder, sync_folder, write_file

_TRACKED = "kvnode-losses-recorded"
"""This file shows that the store has recorded what it lost. Releases up to 0.6.0 did not."""


def old_stores(store: Path, *, only_tracked: bool = False) -> list[Path]:
    """Return the directories with damaged files, or only those whose losses were recorded."""
    found = sorted(store.parent.glob(f"{store.name}.old*"))
    names = (each for each in found if each.suffix == ".old" or each.suffix[1:].isdigit())
    return [each for each in names if not only_tracked or (each / _TRACKED).exists()]


def set_aside(store: Path) -> Path:
    """Rename a damaged store, and return its new path."""
    write_file(store / _TRACKED, "")
    return store.rename(_unused_path(store))


def keep_file(store: Path, file: Path) -> Path:
    """Durably keep a store's file that is about to be replaced, and return its new path."""
    make_folder(folder := _unused_path(store))
    write_file(folder / _TRACKED, "")
    link_or_copy(file, folder / file.name)
    sync_folder(folder)
    return folder / file.name


def link_or_copy(file: Path, target: Path) -> None:
    """Give a file that nobody changes a second name, or copy it if the file system cannot."""
    try:
        target.hardlink_to(file)
    except OSError:
        shutil.copyfile(file, target)


def _unused_path(store: Path) -> Path:
    endings = (f"old.{number}" if number > 1 else "old" for number in count(1))
    paths = (store.with_name(f"{store.name}.{ending}") for ending in endings)
    return next(path for path in paths if not path.exists())
