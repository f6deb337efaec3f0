"""Warns on standard error about failed background jobs, which can hold up a waiting command."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

from kvnode.cli import admin_rpc
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import CommandError
from kvnode.reports import failed_jobs
from kvproto import kv_pb2

_POLL_EVERY_S = 5.0


class JobWarnings:
    """Prints each failure of a background job once."""

    def __init__(self) -> None:
        self._printed: set[tuple[str, str, int]] = set()

    def show(self, statuses: Iterable[kv_pb2.Status]) -> None:
        """Print the failures in these statuses that are new, followed by what to do."""
        lines = []
        for status in statuses:
            for failed in status.failed_jobs:
                if (name := (status.node, failed.job, failed.failures)) not in self._printed:
                    self._printed.add(name)
                    lines.append(failed_jobs.describe(status.node, failed))
        if lines:
            print(*lines, failed_jobs.ADVICE, sep="\n", file=sys.stderr, flush=True)


@contextmanager
def warning_of_failed_jobs(arguments: Arguments) -> Iterator[None]:
    """Poll the nodes every few seconds while the block runs, and print their jobs' failures."""
    warnings, finished = JobWarnings(), Event()

    def poll() -> None:
        while not finished.wait(_POLL_EVERY_S):
            with suppress(CommandError):  # The waiting command reports unreachable nodes itself.
                members = target.topology(arguments).members
                answers = admin_rpc.statuses(member.address for member in members).values()
                warnings.show(each for each in answers if isinstance(each, kv_pb2.Status))

    poller = Thread(target=poll, name="job-warnings", daemon=True)
    poller.start()
    try:
        yield
    finally:
        finished.set()
        poller.join()
