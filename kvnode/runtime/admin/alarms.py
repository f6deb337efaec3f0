"""Counts the alarms in a node's log, across restarts.

Many alarms are logged just before the process ends, or while it starts. A count in memory would
never reach Prometheus, so the count and the time of the latest alarm are kept in a file.

Invariants:
- Every log line that begins with `alarm`, and every crash, counts once, whichever module logs it.
- The file is overwritten in place without a sync, so counting needs neither free space nor a disk
  that completes syncs. A power failure can lose the latest alarms.
- A file that is missing, damaged or not writable never stops the node.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

_FILE = "alarms"
_CONTENT = re.compile(rb"(\d{20}) (\d{20})\n")


class AlarmCounter(logging.Handler, Collector):
    """A log handler that counts alarms, and exports the count as metrics."""

    def __init__(self, folder: Path) -> None:
        """Continue the count that is stored in a data directory."""
        super().__init__(logging.ERROR)
        self._path = folder / _FILE
        self._count = self._latest_s = 0
        with suppress(OSError):
            if stored := _CONTENT.fullmatch(self._path.read_bytes()):
                self._count, self._latest_s = map(int, stored.groups())
        self._save()  # This allocates the file's block while the disk has space.

    def emit(self, record: logging.LogRecord) -> None:
        """Count a log line if it is an alarm or a crash."""
        if record.levelno >= logging.CRITICAL or str(record.msg).startswith("alarm "):
            self._count, self._latest_s = self._count + 1, int(record.created)
            self._save()

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics for one scrape."""
        yield CounterMetricFamily(
            "kvnode_alarms",
            "Alarms and crashes logged, each of which needs an operator's attention. The count "
            "survives restarts.",
            value=self._count,
        )
        yield GaugeMetricFamily(
            "kvnode_last_alarm_timestamp_seconds",
            "Unix time of the latest alarm or crash, also from before a restart, or 0.",
            value=self._latest_s,
        )

    def _save(self) -> None:
        # A log handler cannot log its own failure, and the disk's fault is reported elsewhere.
        with suppress(OSError):
            content = b"%020d %020d\n" % (self._count, self._latest_s)
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
            try:
                os.ftruncate(descriptor, os.write(descriptor, content))
            finally:
                os.close(descriptor)
