"""Detects failures that clients do not see: a node that exits, or logs an error or a traceback."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from pathlib import Path

from kvclient.testing import Cluster, KitError
from tests.model.reference.failure import Failure

_ALARM = re.compile(r"^(?:\S+ (?:ERROR|CRITICAL) |Traceback \(most recent call last\))", re.M)
_NEXT_EVENT = re.compile(r"^\S+ (?:INFO|WARNING) ", re.M)
_EXCERPT = 5_000
_CLIENT_LOGGERS = ("kvclient", "asyncio")


def first_alarm(text: str, expected: tuple[str, ...] = ()) -> str | None:
    """Return the first traceback or unexpected error event in a log, with its further lines."""
    for found in _ALARM.finditer(text):
        if not text.startswith(expected, found.end()):
            following = _NEXT_EVENT.search(text, found.end())
            return text[found.start() : following.start() if following else None][:_EXCERPT]
    return None


class LogTail:
    """Reads the lines that were appended to a log since the last call, also across a rotation."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode: int | None = None
        self._offset = 0

    def read(self) -> str:
        try:
            inode = self._path.stat().st_ino
        except FileNotFoundError:
            return ""
        rotated = ""
        if self._inode not in (None, inode):
            rotated = self._read_on(self._path.with_name(f"{self._path.name}.1"))
            self._offset = 0
        self._inode = inode
        return rotated + self._read_on(self._path)

    def _read_on(self, path: Path) -> str:
        with path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(lines + newline)
        return (lines + newline).decode(errors="replace")


class Health(logging.Handler):
    """Watches the processes and logs of all nodes, and the log of the clients in this process."""

    def __init__(self, cluster: Cluster, nodes: Iterable[str]) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster
        self._tails = {node: LogTail(cluster.node(node).log) for node in nodes}
        self._expected: dict[str, tuple[str, ...]] = dict.fromkeys(self._tails, ())
        self._failure: Failure | None = None
        for name in _CLIENT_LOGGERS:
            logging.getLogger(name).addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self._failure = self._failure or Failure("client error", self.format(record))

    def expect(self, node: str, *events: str) -> None:
        """Accept a node's errors that begin with these texts, because a step has caused them."""
        self._expected[node] += events

    def end_expectations(self) -> None:
        self.check()
        self._expected = dict.fromkeys(self._tails, ())

    def check(self) -> None:
        """Raise Failure if anything has gone wrong since the run began."""
        self._failure = self._failure or self._node_failure()
        if self._failure is not None:
            raise self._failure

    def _node_failure(self) -> Failure | None:
        for node, tail in self._tails.items():
            stderr = self._cluster.node(node).complaints
            text = tail.read() + (stderr.read_text("utf-8", "replace") if stderr.exists() else "")
            if alarm := first_alarm(text, self._expected[node]):
                return Failure("node error", f"{node} logged\n{alarm}")
        try:
            self._cluster.refuse_crashed()
        except KitError as error:
            return Failure("node error", str(error))
        return None

    def close(self) -> None:
        for name in _CLIENT_LOGGERS:
            logging.getLogger(name).removeHandler(self)
        super().close()
