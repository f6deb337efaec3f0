"""Warms the cache after a restart with the records that were hot before it.

A thread periodically saves a sample of recently used keys to a file next to the store. The next run
reads those records, most used first, while it is already serving.

Invariants:
- The file holds a bounded number of keys and no values.
- A missing, outdated or damaged file only leaves the cache cold.
- The store is not accessed after `close`.
"""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from threading import Event, Thread

from kvnode.core.base.batch import Family
from kvnode.core.constants import WARM_KEY_BYTES_MAX, WARM_KEYS, WARM_STEP
from kvnode.storage.durable import write_file
from kvnode.storage.port import Engine

log = logging.getLogger(__name__)

_FILE = "hot-keys"
_SAVE_S = 60.0
"""Seconds between saves. A killed node loses at most this much of the sample."""
_SLICE = 64
"""Keys read per batch, which bounds the delay for other disk reads."""


class WarmStart:
    """Samples a node's hot keys, saves them, and preloads them at startup."""

    def __init__(
        self, folder: Path, engine: Engine, *, on_crash: Callable[[BaseException], None]
    ) -> None:
        """Start preloading in a background thread, which calls `on_crash` if it fails."""
        self._path = folder / _FILE
        self._engine = engine
        self._on_crash = on_crash
        self._recent: deque[bytes] = deque(maxlen=WARM_KEYS)
        self._closing = Event()
        self._thread = Thread(target=self._run, name="warm_start", daemon=True)
        self._thread.start()

    def note(self, keys: Sequence[bytes]) -> None:
        """Add a sample of the keys that the node is reading to the list of hot keys."""
        for key in keys[::WARM_STEP]:
            if len(key) <= WARM_KEY_BYTES_MAX:
                self._recent.append(key)

    def close(self) -> None:
        """Save the current sample and stop accessing the store."""
        self._closing.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            self._warm_up(self._load())
            while not self._closing.wait(_SAVE_S):
                self._save()
            self._save()
        except Exception as exc:  # noqa: BLE001  # noqa: BLE001 (passed on: it stops the node)
            self._on_crash(exc)

    def _warm_up(self, keys: list[bytes]) -> None:
        began = time.monotonic()
        for at in range(0, len(keys), _SLICE):
            if self._closing.is_set():
                return
            self._engine.warm(Family.RECORDS, keys[at : at + _SLICE])
        if keys:
            log.info(
                "warmed keys=%d ms=%d note=preloaded recently used keys into the cache",
                len(keys),
                1_000 * (time.monotonic() - began),
            )

    def _load(self) -> list[bytes]:
        try:
            lines = self._path.read_text(encoding="ascii").split()
            return [bytes.fromhex(line) for line in lines[:WARM_KEYS]]
        except (OSError, ValueError):
            return []

    def _save(self) -> None:
        recent = list(self._recent)  # copy in one step, because the event loop keeps appending
        if not recent:
            return  # after an idle run, the previous file is still the best guess
        wanted = (key.hex() for key, _ in Counter(recent).most_common())
        try:
            write_file(self._path, "\n".join(wanted))
        except OSError as exc:
            log.info("hot_keys_not_kept why=%s", exc)
