"""What a node keeps of what is hot, and what the next one makes of it."""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvnode.core.batch import Family
from kvnode.core.constants import WARM_KEY_BYTES_MAX, WARM_KEYS, WARM_STEP
from kvnode.runtime.lifecycle.warm_start import WarmStart
from kvnode.storage.port import OnRead
from tests.support.memory_engine import MemoryEngine


class Noting(MemoryEngine):
    """Notes which keys are read into memory."""

    def __init__(self) -> None:
        super().__init__()
        self.warmed: list[bytes] = []
        self.done = threading.Event()
        self.last = b""
        """The key after which a test goes on."""

    def warm(self, family: Family, keys: Sequence[bytes], on_read: OnRead | None = None) -> None:
        self.warmed += keys
        if self.last in keys:
            self.done.set()


def lived(folder: Path, *wanted: list[bytes]) -> None:
    """Have a life whose turns want these keys; it stops cleanly."""
    warm_start = WarmStart(folder, MemoryEngine(), on_crash=unexpected)
    for keys in wanted:
        warm_start.note(keys)
    warm_start.close()


def warmed(folder: Path, last: bytes) -> list[bytes]:
    """Return what the next life reads, which ends with `last`."""
    engine = Noting()
    engine.last = last
    warm_start = WarmStart(folder, engine, on_crash=unexpected)
    assert engine.done.wait(10)
    warm_start.close()
    return engine.warmed


def unexpected(crash: BaseException) -> None:
    raise AssertionError(crash)


def test_the_next_life_reads_what_was_wanted_most_first(tmp_path: Path) -> None:
    lived(tmp_path, [b"rare"], [b"hot"], [b"warm"], [b"hot"], [b"warm"], [b"hot"])
    assert warmed(tmp_path, b"rare") == [b"hot", b"warm", b"rare"]


def test_of_large_turns_a_sample_counts_and_long_keys_do_not(tmp_path: Path) -> None:
    long = b"k" * (WARM_KEY_BYTES_MAX + 1)
    lived(tmp_path, [b"%d" % number for number in range(2 * WARM_STEP)], [long])
    assert warmed(tmp_path, b"%d" % WARM_STEP) == [b"0", b"%d" % WARM_STEP]


def test_only_the_latest_count(tmp_path: Path) -> None:
    lived(tmp_path, [b"old"], *([b"new"] for _ in range(WARM_KEYS)))
    assert warmed(tmp_path, b"new") == [b"new"]


def test_a_life_that_wanted_nothing_leaves_what_was_kept(tmp_path: Path) -> None:
    lived(tmp_path, [b"hot"])
    lived(tmp_path)
    assert warmed(tmp_path, b"hot") == [b"hot"]


@pytest.mark.parametrize("content", [b"", b"no hex", b"\xff\x00", b"abc"])
def test_a_damaged_file_costs_warmth_alone(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "hot-keys").write_bytes(content)
    lived(tmp_path, [b"hot"])
    assert warmed(tmp_path, b"hot") == [b"hot"]


def test_a_disk_that_takes_nothing_is_no_reason_to_stop(tmp_path: Path, monkeypatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("kvnode.storage.durable.sync_open", fail)
    lived(tmp_path, [b"hot"])
    assert not (tmp_path / "hot-keys").exists()
