"""What was hot before a node stopped is in memory soon after it starts.

A thread notes from time to time which records turns have wanted lately, in a file beside the store;
the next life reads these into memory first, the most wanted ones first, while it serves already.

Laws: a sample of keys is kept, within bounds, and nothing of what they hold; a file that is
missing, old or damaged costs warmth and nothing else: what it names is only read; after `close`
the store is touched no more. Tests: tests/unit/runtime/lifecycle/test_warm_start.py,
tests/cluster/test_life.py. Left out: records that are wanted now (kvnode.runtime.disk.readers).
"""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from threading import Event, Thread

from kvnode.core.batch import Family
from kvnode.core.constants import WARM_KEY_BYTES_MAX, WARM_KEYS, WARM_STEP
from kvnode.storage.durable import write_file
from kvnode.storage.port import Engine

log = logging.getLogger(__name__)

_FILE = "hot-keys"
_SAVE_S = 60.0
"""What a kill costs: what became hot since."""
_SLICE = 64
"""Keys that are read at a time: whoever waits for the disk meanwhile waits for no more."""


class WarmStart:
    """The records that one node's users want most."""

    def __init__(
        self, folder: Path, engine: Engine, *, on_crash: Callable[[BaseException], None]
    ) -> None:
        """Begin to read what was hot, on a thread of its own, which also calls `on_crash`."""
        self._path = folder / _FILE
        self._engine = engine
        self._on_crash = on_crash
        self._recent: deque[bytes] = deque(maxlen=WARM_KEYS)
        self._closing = Event()
        self._thread = Thread(target=self._run, name="warm_start", daemon=True)
        self._thread.start()

    def note(self, keys: Sequence[bytes]) -> None:
        """Take note of the records that a turn wants: a few stand for all."""
        self._recent.extend(key for key in keys[::WARM_STEP] if len(key) <= WARM_KEY_BYTES_MAX)

    def close(self) -> None:
        """Keep what is hot now, and touch the store no more."""
        self._closing.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            self._warm_up(self._load())
            while not self._closing.wait(_SAVE_S):
                self._save()
            self._save()
        except Exception as exc:  # noqa: BLE001 (handed on: it ends the node)
            self._on_crash(exc)

    def _warm_up(self, keys: list[bytes]) -> None:
        began = time.monotonic()
        for at in range(0, len(keys), _SLICE):
            if self._closing.is_set():
                return
            self._engine.warm(Family.RECORDS, keys[at : at + _SLICE])
        if keys:
            log.info("warmed keys=%d ms=%d", len(keys), 1_000 * (time.monotonic() - began))

    def _load(self) -> list[bytes]:
        try:
            lines = self._path.read_text(encoding="ascii").split()
            return [bytes.fromhex(line) for line in lines[:WARM_KEYS]]
        except (OSError, ValueError):
            return []

    def _save(self) -> None:
        recent = list(self._recent)  # at once: the loop goes on adding to it
        if not recent:
            return  # what an idle life leaves alone is still the best guess
        wanted = (key.hex() for key, _ in Counter(recent).most_common())
        try:
            write_file(self._path, "\n".join(wanted))
        except OSError as exc:
            log.info("hot_keys_not_kept why=%s", exc)
