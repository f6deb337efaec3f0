"""Counts and times a node's Redis commands, for its metrics, the web UI and INFO.

Invariants:
- A command is counted once, when it ends or is rejected. One that MULTI queues is counted when EXEC
  runs it.
- Commands are counted only under the names in the command table, so a client cannot add series.
- The set of names never changes, so other threads can read the counts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from time import monotonic_ns
from typing import Any, Final

from kvnode.core.messages.events import ErrorCode
from kvnode.redis.protocol.replies import CommandError, WrongArity
from kvnode.runtime.clients.latencies import BOUNDS_US, OUTCOMES, Outcomes

UNKNOWN: Final = "unknown"
"""The name for commands that are not in the table, or that have a wrong number of arguments."""
LOOKUPS: Final = frozenset(
    {"EXISTS", "GET", "GETDEL", "GETEX", "HGET", "HGETALL", "MGET", "SMEMBERS"}
)
"""The commands that count as hits or misses, by whether they find something."""

ERROR_CODES_MAX = 128
"""The most error codes that are counted separately. A script can return any code."""
_CODE_LENGTH_MAX = 64

_OUTCOMES_BY_CODE: Final = {
    "NOREPLICAS": ErrorCode.UNAVAILABLE,
    "UNCERTAIN": ErrorCode.UNCERTAIN,
    "TRYAGAIN": ErrorCode.OVERLOADED,
    "OOM": ErrorCode.STORAGE_FULL,
    "NOAUTH": ErrorCode.UNAUTHENTICATED,
    "WRONGPASS": ErrorCode.UNAUTHENTICATED,
    "NOPERM": ErrorCode.PERMISSION_DENIED,
}


def outcome_of(error: CommandError) -> ErrorCode:
    """Return the outcome under which an error is counted. By default it is the client's fault."""
    return error.cause or _OUTCOMES_BY_CODE.get(error.code, ErrorCode.INVALID_REQUEST)


class CommandCounts:
    """The calls of one command."""

    __slots__ = ("histograms", "malformed", "outcomes", "rejected", "total_us")

    def __init__(self, histograms: Outcomes | None) -> None:
        self.histograms = histograms
        """The node's latency histograms in which the command counts too, if any."""
        self.outcomes = [0] * len(OUTCOMES)
        """The number of calls, by `ErrorCode`. Index 0 counts the successful ones."""
        self.rejected = 0
        """The number of calls among `outcomes` that were rejected before they could run."""
        self.malformed = 0
        """The number of calls with a wrong number of arguments. Their outcomes are UNKNOWN's."""
        self.total_us = 0

    @property
    def calls(self) -> int:
        """The number of calls with any outcome."""
        return sum(self.outcomes)


class CommandStats:
    """The calls of all commands on one node.

    Args:
        histograms: For the name of each command, the latency histograms in which it counts.
    """

    def __init__(self, histograms: Mapping[str, Outcomes | None]) -> None:
        self._counts = {name: CommandCounts(each) for name, each in histograms.items()}
        self._unknown = self._counts[UNKNOWN] = CommandCounts(None)
        self.hits = self.misses = self.errors = 0
        self.errors_by_code: dict[str, int] = {}

    def note(self, name: str, began_ns: int, outcome: int = 0) -> int:
        """Count a command that began at the monotonic `began_ns`. Return its time in µs."""
        took_us = (monotonic_ns() - began_ns) // 1_000
        counts = self._counts.get(name, self._unknown)
        counts.outcomes[outcome] += 1
        counts.total_us += took_us
        if counts.histograms is not None:
            histogram = counts.histograms[outcome]  # `note` is inlined, to save a call per command.
            histogram.counts[bisect_left(BOUNDS_US, took_us)] += 1
            histogram.total_us += took_us
        return took_us

    def note_error(self, name: str, began_ns: int, error: CommandError) -> int:
        """Count a command that has failed, as `note` does, and count its error."""
        code, by_code = error.code, self.errors_by_code
        self.errors += 1
        is_plain = len(code) <= _CODE_LENGTH_MAX and code.replace("_", "").isalnum()
        if is_plain and (code in by_code or len(by_code) < ERROR_CODES_MAX):
            by_code[code] = by_code.get(code, 0) + 1
        return self.note(name, began_ns, outcome_of(error))

    def note_rejection(self, name: str, error: CommandError) -> None:
        """Count a command that was rejected before it could run."""
        self.note_error(name, monotonic_ns(), error)
        self._counts.get(name, self._unknown).rejected += 1
        if isinstance(error, WrongArity):
            self._counts.get(error.name.upper(), self._unknown).malformed += 1

    def note_lookup(self, name: str, key_count: int, reply: Any) -> None:
        """Count the hits and misses in the reply of one of the `LOOKUPS`."""
        if name == "MGET":
            hits = key_count - reply.count(None)
        else:
            hits = reply if name == "EXISTS" else bool(reply or reply == b"")
        self.hits += hits
        self.misses += key_count - hits

    def __iter__(self) -> Iterator[tuple[str, CommandCounts]]:
        """Yield the counts of every command, under a name such as "get" or "client|id"."""
        for name, counts in self._counts.items():
            yield name.lower().replace(" ", "|"), counts
