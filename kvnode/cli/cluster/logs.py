"""`kvnode logs`: prints the logs of a local cluster's nodes, merged by time.

A node's standard error is included, because only it explains why the node did not start.
"""

from __future__ import annotations

import heapq
import os
import re
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from operator import itemgetter
from pathlib import Path

from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster.local import LocalCluster
from kvproto.text.formatting import printable

_TIME = re.compile(rb"\d{4}-\d\d-\d\dT[\d:.]+Z")
_FOLLOW_S = 0.2


def logs(arguments: Arguments) -> int:
    """Print the logs of the given nodes or of all, and with --follow their new lines too."""
    cluster = LocalCluster.open(arguments.data)
    nodes = [cluster.nodes[name] for name in cluster.known(arguments.ids or cluster.nodes)]
    width = max(len(node.id) for node in nodes)
    readers = [
        LogReader(path, f"{node.id:<{width}} " if len(nodes) > 1 else "")
        for node in nodes
        for path in (node.log, node.stderr_file)
    ]
    lines = _merged(readers)
    _show(lines if arguments.tail is None else deque(lines, arguments.tail))
    while arguments.follow:
        time.sleep(_FOLLOW_S)
        _show(_merged(readers))
    return 0


def _merged(readers: Iterable[LogReader]) -> Iterator[tuple[bytes, bytes]]:
    return heapq.merge(*(reader.new_lines() for reader in readers), key=itemgetter(0))


def _show(lines: Iterable[tuple[bytes, bytes]]) -> None:
    is_terminal = terminal.is_terminal()
    for _, line in lines:
        print(printable(line) if is_terminal else line.decode(errors="replace"))
    sys.stdout.flush()


class LogReader:
    """Reads the complete lines of a file that may be missing, grow, or be rotated to NAME.1."""

    def __init__(self, path: Path, label: str) -> None:
        self._path = path
        self._label = label.encode()
        self._inode: int | None = None
        self._offset = 0

    def new_lines(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the time and the labelled text of each line that has not been read yet."""
        rotated = self._path.with_name(f"{self._path.name}.1")
        with suppress(FileNotFoundError):
            if rotated.stat().st_ino == self._inode:
                yield from self._read(rotated)
        with suppress(FileNotFoundError):
            yield from self._read(self._path)

    def _read(self, path: Path) -> Iterator[tuple[bytes, bytes]]:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            if found.st_ino != self._inode or found.st_size < self._offset:
                self._inode, self._offset = found.st_ino, 0
            file.seek(self._offset)
            # A line without a time stays with the line before it, or else has the file's time.
            at = datetime.fromtimestamp(found.st_mtime, UTC).isoformat().encode()
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                at = stamp[0] if (stamp := _TIME.match(line)) else at
                yield at, self._label + line[:-1]
