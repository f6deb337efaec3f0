"""Saving hot keys, and preloading them after a restart."""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.constants import WARM_KEY_BYTES_MAX, WARM_KEYS, WARM_STEP
from kvnode.lifecycle.warm_start import WarmStart
from tests.support.fakes.faulty_engine import FaultyEngine


class Noting(FaultyEngine):
    """An engine that records which keys are preloaded."""

    def __init__(self) -> None:
        super().__init__()
        self.warmed: list[bytes] = []
        self.done = threading.Event()
        self.last = b""
        """The key whose preloading sets `done`."""

    def warm(self, family: Family, keys: Sequence[bytes]) -> None:
        self.warmed += keys
        if self.last in keys:
            self.done.set()


def lived(folder: Path, *wanted: list[bytes]) -> None:
    """Simulate a run whose turns read these keys, followed by a clean stop."""
    warm_start = WarmStart(folder, FaultyEngine(), on_crash=unexpected)
    for keys in wanted:
        warm_start.note(keys)
    warm_start.close()


def warmed(folder: Path, last: bytes) -> list[bytes]:
    """Return the keys that the next run preloads, up to `last`."""
    engine = Noting()
    engine.last = last
    warm_start = WarmStart(folder, engine, on_crash=unexpected)
    assert engine.done.wait(10)
    warm_start.close()
    return engine.warmed


def unexpected(crash: BaseException) -> None:
    raise AssertionError(crash)


def test_most_used_keys_are_preloaded_first(tmp_path: Path) -> None:
    lived(tmp_path, [b"rare"], [b"hot"], [b"warm"], [b"hot"], [b"warm"], [b"hot"])
    assert warmed(tmp_path, b"rare") == [b"hot", b"warm", b"rare"]


def test_keys_are_sampled_and_long_keys_are_skipped(tmp_path: Path) -> None:
    long = b"k" * (WARM_KEY_BYTES_MAX + 1)
    lived(tmp_path, [b"%d" % number for number in range(2 * WARM_STEP)], [long])
    assert warmed(tmp_path, b"%d" % WARM_STEP) == [b"0", b"%d" % WARM_STEP]


def test_only_recent_keys_are_saved(tmp_path: Path) -> None:
    lived(tmp_path, [b"old"], *([b"new"] for _ in range(WARM_KEYS)))
    assert warmed(tmp_path, b"new") == [b"new"]


def test_idle_run_keeps_the_previous_file(tmp_path: Path) -> None:
    lived(tmp_path, [b"hot"])
    lived(tmp_path)
    assert warmed(tmp_path, b"hot") == [b"hot"]


@pytest.mark.parametrize("content", [b"", b"no hex", b"\xff\x00", b"abc"])
def test_damaged_file_is_ignored_and_replaced(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "hot-keys").write_bytes(content)
    lived(tmp_path, [b"hot"])
    assert warmed(tmp_path, b"hot") == [b"hot"]


def test_failure_to_save_does_not_stop_the_node(tmp_path: Path, monkeypatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("kvnode.storage.durable.sync_open", fail)
    lived(tmp_path, [b"hot"])
    assert not (tmp_path / "hot-keys").exists()
