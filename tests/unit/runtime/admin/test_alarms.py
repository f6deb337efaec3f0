"""The count of alarms follows the log, and survives a restart."""

import logging

import pytest

from kvnode.runtime.admin.alarms import AlarmCounter


def count_of(counter):
    return next(counter.collect()).samples[0].value


@pytest.mark.parametrize("stored", [None, b"", b"\xff" * 100])
def test_alarms_and_crashes_are_counted_across_a_restart(tmp_path, stored):
    if stored is not None:
        (tmp_path / "alarms").write_bytes(stored)
    log = logging.Logger("test")
    log.addHandler(AlarmCounter(tmp_path))
    log.error("alarm %s", "a record is damaged")
    log.error("peer_refused why=%s", "alarm ")
    log.critical("crashed")
    assert count_of(AlarmCounter(tmp_path)) == 2


def test_alarms_are_counted_although_the_file_cannot_be_written(tmp_path):
    log, counter = logging.Logger("test"), AlarmCounter(tmp_path / "missing")
    log.addHandler(counter)
    log.error("alarm the disk has failed")
    assert count_of(counter) == 1
