"""The released versions of kvnode, and how tests run their code.

A release is unpacked from the repository's history and runs with today's packages.
"""

from __future__ import annotations

import io
import random
import subprocess
import sys
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[3]


class Release(NamedTuple):
    """One released version."""

    name: str
    commit: str
    reports: str
    """The version that its nodes show in `kvnode status`."""
    additions: tuple[str, ...] = ()
    """The kinds of data that it was the first to store: see upgrade_client.py."""

    def is_at_least(self, name: str) -> bool:
        """Return whether this is the release `name`, or a later one."""
        return [*RELEASES].index(self.name) >= [*RELEASES].index(name)

    @property
    def kinds(self) -> list[str]:
        """All kinds of data that it can store."""
        earlier = [each for each in RELEASES.values() if self.is_at_least(each.name)]
        return [kind for each in earlier for kind in each.additions]


RELEASES = {
    release.name: release
    for release in (
        Release("0.1.0", "5b1ec03", "0.1.0", ("values", "large_values", "ttls", "siblings")),
        Release("0.2.0", "73af1737", "0.1.0", ("collections", "counters", "touches", "keyspaces")),
        Release("0.3.0", "614f81c6", "0.3.0", ("conditionals", "typed_keys", "locks")),
        Release("0.4.0", "bdb11db7", "0.4.0", ("feeds", "size_limits")),
        Release("0.5.0", "f36206de", "0.5.0"),
        Release("0.6.0", "e3bd5900", "0.6.0"),
        Release("0.7.0", "ba893165", "0.7.0"),
        Release("0.8.0", "9dce71d9", "0.8.0", ("fractions",)),
        Release("0.9.0", "320ad15ca", "0.9.0", ("rewrites", "tables")),
    )
}
*_, LATEST = RELEASES.values()
"""The baseline of all comparisons, and the only release that runs together with today's code."""

_USE_TREE = """
import sys
tree = sys.argv.pop(1)
sys.path[:0] = [tree, tree + "/client", tree + "/proto"]
import kvproto
assert kvproto.__file__.startswith(tree), kvproto.__file__
"""
_MAIN = "from kvnode.cli.main import main; sys.exit(main(sys.argv[1:]))"
_SCRIPT = "import runpy; runpy.run_path(sys.argv.pop(1), run_name='__main__')"


class Tree(NamedTuple):
    """A directory with the source of one version."""

    path: Path

    def python(self, code: str, *arguments: object) -> tuple[str, ...]:
        """Return the command line that runs `code` with this version's packages."""
        return (sys.executable, "-c", _USE_TREE + code, *map(str, (self.path, *arguments)))

    def kvnode(self, *arguments: object) -> tuple[str, ...]:
        """Return the command line of this version's `kvnode`."""
        return self.python(_MAIN, *arguments)

    def client(self, *arguments: object) -> tuple[str, ...]:
        """Return the command line of upgrade_client.py with this version's client."""
        return self.python(_SCRIPT, Path(__file__).with_name("upgrade_client.py"), *arguments)


TODAY = Tree(ROOT)


def run(command: Sequence[str], cwd: Path | None = None) -> str:
    """Run a command that must succeed, and return its standard output."""
    done = subprocess.run(
        command,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def make_files(directory: Path) -> Path:
    """Create files for `kvnode load`, one of which is large enough to be stored in parts."""
    directory.mkdir()
    (directory / "small.txt").write_text("small")
    (directory / "parts.bin").write_bytes(random.Random(0).randbytes(2_500_000))
    return directory


def tree_of(command: Sequence[str]) -> Path | None:
    """Return the source directory of a command line from `Tree`, and None for any other."""
    match command:
        case [sys.executable, "-c", code, path, *_] if code.startswith(_USE_TREE):
            return Path(path)
    return None


def unpack(release: Release, directory: Path, *paths: str) -> Tree:
    """Unpack a release's source, or these paths. Skips the test if this clone lacks the commit."""
    # Python before 3.11.4 lacks tarfile's filters, and later versions warn without them.
    archive = ["git", "-C", str(ROOT), "archive", "--format=zip", "-0"]
    command = [*archive, release.commit, *(paths or ("kvnode", "client", "proto"))]
    try:
        packed = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(
            f"the released version, {release.commit}, is not in this copy of the repository"
        )
    with zipfile.ZipFile(io.BytesIO(packed)) as files:
        files.extractall(directory)
    return Tree(directory)
