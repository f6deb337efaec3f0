"""The scrub's position is restored from its file, and a damaged file starts a new pass."""

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.jobs.integrity.scrub import Scrub, ScrubCursor
from kvnode.lifecycle.scrub_checkpoint import ScrubCheckpoint
from tests.support.core.services import TaskRig


def new_scrub():
    scrub = Scrub(TaskRig().runner, lambda key, why: None, bytes_per_s=100_000)
    scrub.restart()
    return scrub


def restored(folder):
    scrub = new_scrub()
    ScrubCheckpoint(folder, scrub).close()
    return scrub.cursor, scrub.last_pass_ms


@pytest.mark.parametrize("cursor", [None, ScrubCursor(Family.HINTS, b"\x00\xff")])
def test_the_position_and_the_last_pass_survive_a_restart(tmp_path, cursor):
    scrub = new_scrub()
    checkpoint = ScrubCheckpoint(tmp_path, scrub)
    scrub.cursor, scrub.last_pass_ms = cursor, 1_234
    checkpoint.close()
    assert restored(tmp_path) == (cursor, 1_234)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff",
        b"[]",
        b'{"cursor": [99, "00"], "last_pass_ms": 1}',
        b'{"cursor": null, "last_pass_ms": -1}',
    ],
)
def test_a_damaged_file_starts_a_new_pass(tmp_path, content):
    (tmp_path / "scrub").write_bytes(content)
    assert restored(tmp_path) == (None, 0)
