"""Keeps the scrub's position in the data directory, so that a pass continues after a restart.

A pass over a large store takes days. If every start began it again, a node that restarts regularly
would never check the end of its store.

Invariants:
- The file is only a hint. If it is missing or damaged, the scrub begins a new pass.
- The file is written by a thread of its own, and only when the position has changed.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from threading import Event, Thread

from kvnode.core.base.batch import Family
from kvnode.core.jobs.integrity.scrub import Scrub, ScrubCursor
from kvnode.storage.durable import write_file

log = logging.getLogger(__name__)

_FILE = "scrub"
_SAVE_S = 10.0
"""Seconds between saves. A killed node repeats at most this much of the scrub."""
_TIME_MS_MAX = 1 << 63


class ScrubCheckpoint:
    """Restores the scrub's position and the time of its last full pass, and keeps saving them."""

    def __init__(self, folder: Path, scrub: Scrub) -> None:
        """Call this before the node's first turn."""
        self._path, self._scrub = folder / _FILE, scrub
        self._load()
        self._saved = (scrub.cursor, scrub.last_pass_ms)
        self._closing = Event()
        self._thread = Thread(target=self._run, name="scrub_checkpoint", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Save the current position, and end the thread."""
        self._closing.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closing.wait(_SAVE_S):
            self._save()
        self._save()

    def _load(self) -> None:
        try:
            stored = json.loads(self._path.read_bytes())
            at, last_pass_ms = stored["cursor"], int(stored["last_pass_ms"])
            cursor = None if at is None else ScrubCursor(Family(at[0]), bytes.fromhex(at[1]))
        except FileNotFoundError:
            return
        except (OSError, ValueError, LookupError, TypeError, OverflowError) as exc:
            log.info("scrub_position_lost why=%s", exc)
            return
        self._scrub.cursor = cursor
        self._scrub.last_pass_ms = last_pass_ms if 0 <= last_pass_ms < _TIME_MS_MAX else 0

    def _save(self) -> None:
        cursor, last_pass_ms = state = (self._scrub.cursor, self._scrub.last_pass_ms)
        if state == self._saved:
            return
        at = None if cursor is None else [cursor.family, cursor.start.hex()]
        try:
            write_file(self._path, json.dumps({"cursor": at, "last_pass_ms": last_pass_ms}))
        except OSError as exc:
            log.info("scrub_position_not_kept why=%s", exc)
        self._saved = state
