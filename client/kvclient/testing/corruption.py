"""Flips bits in the files of a stopped node, as a failing disk does."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Literal, TypeAlias

from kvclient.testing.files import KitError, NodeFiles

FileKind: TypeAlias = Literal["data", "table", "blob", "log", "manifest"]

PATTERNS: dict[FileKind, tuple[str, ...]] = {
    "data": ("*.sst", "*.blob"),
    "table": ("*.sst",),
    "blob": ("*.blob",),
    "log": ("[0-9]*.log",),
    "manifest": ("MANIFEST-*",),
}
"""The names of each kind of file in a node's store."""


def flip_bit(node: NodeFiles, kind: FileKind, chance: random.Random) -> Path:
    """Flip one bit, chosen evenly from all files of a kind, and return the file that it is in."""
    found = (file for pattern in PATTERNS[kind] for file in (node.folder / "store").glob(pattern))
    sizes = {file: size for file in sorted(found) if (size := file.stat().st_size)}
    if not sizes:
        hint = "; only values of 32 KiB or more are stored in those" if kind == "blob" else ""
        raise KitError(f"{node.id} has no {kind} file to corrupt{hint}")
    (path,) = chance.choices([*sizes], [*sizes.values()])
    with path.open("r+b") as file:
        at = file.seek(chance.randrange(sizes[path]))
        changed = file.read(1)[0] ^ 1 << chance.randrange(8)
        file.seek(at)
        file.write(bytes([changed]))
    return path
