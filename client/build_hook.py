"""Adds the files that the client shares with the server to its wheel and its source archive.

In the repository they are outside this directory. A source archive has its own copies.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SHARED = ("proto/kvproto", "LICENSE")


class SharedFiles(BuildHookInterface[Any]):
    """Includes kvproto and the license."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Map each shared path to its place in the distribution."""
        root = Path(self.root)
        source = root if (root / "PKG-INFO").exists() else root.parent
        for path in SHARED:
            target = path if self.target_name == "sdist" else f"kvclient-packages/{Path(path).name}"
            build_data["force_include"][str(source / path)] = target
