"""When a node with a hanging disk steps aside."""

from __future__ import annotations

import pytest

from kvnode.core.membership.liveness.disk_stall import DiskStall, can_be_spared
from kvnode.core.settings import Limits
from tests.unit.core.builders import regional_topology

POLL_US = 50_000


class Disk:
    def __init__(self):
        self.now, self.is_spare = 100_000_000, True
        self.stall = DiskStall(Limits(), lambda: self.is_spare)

    def wait(self, seconds, sync=0, read=0):
        """Poll for this long, and return whether the node steps aside in the end."""
        for _ in range(round(seconds * 1e6 / POLL_US)):
            self.now += POLL_US
            self.stall.poll(self.now, sync_since=sync, read_since=read)
        return self.stall.steps_aside


@pytest.mark.parametrize("kind", ["sync", "read"])
def test_a_node_steps_aside_while_one_request_hangs(kind):
    disk = Disk()
    assert not disk.wait(0.9, **{kind: 7})
    assert disk.wait(0.2, **{kind: 7})
    assert disk.stall.stalled == kind
    assert not disk.wait(0.05)
    assert not disk.stall.stalled


def test_a_slow_disk_that_makes_progress_is_not_stalled():
    disk = Disk()
    assert not any(disk.wait(0.9, sync=since, read=since) for since in range(1, 10))


def test_a_pause_of_the_process_is_not_a_stall_of_the_disk():
    disk = Disk()
    disk.wait(0.1, sync=7)
    disk.now += 30_000_000
    assert not disk.wait(0.1, sync=7)


def test_a_node_that_cannot_be_spared_reports_the_stall_and_stays():
    disk = Disk()
    disk.is_spare = False
    assert not disk.wait(5, sync=7)
    assert disk.stall.stalled == "sync"
    disk.is_spare = True
    assert disk.wait(0.05, sync=7)


def test_a_node_that_has_stepped_aside_in_vain_returns_and_waits_longer_for_a_minute():
    disk = Disk()
    assert disk.wait(1.1, sync=7)
    disk.is_spare = False
    assert not disk.wait(0.05, sync=7)
    disk.is_spare = True
    assert not disk.wait(0.5, sync=7)
    assert not disk.wait(1.9, sync=8)
    assert disk.wait(0.2, sync=8)
    disk.wait(61)
    assert disk.wait(1.1, sync=9)


@pytest.mark.parametrize(
    ("sizes", "up", "expected"),
    [
        ({"eu": 3}, {2, 3}, True),
        ({"eu": 3}, {1, 2}, False),
        ({"eu": 3, "us": 3}, {2, 3}, True),
        ({"eu": 3, "us": 3}, {2, 4, 5, 6}, False),
        ({"eu": 1, "us": 1, "ap": 1}, {2, 3}, True),
        ({"eu": 1}, set(), False),
    ],
)
def test_a_node_can_be_spared_if_a_majority_of_its_region_remains(sizes, up, expected):
    assert can_be_spared(regional_topology(sizes), 1, up.__contains__) is expected


def test_each_slow_sync_is_counted_once():
    disk = Disk()
    for since, seconds in enumerate((0.2, 0.05, 0.9, 0.1), 1):
        disk.wait(seconds, sync=since, read=1)
    assert disk.stall.slow_syncs == 2


def test_each_stall_is_counted_once():
    disk = Disk()
    for since, seconds in enumerate((0.3, 0.8, 5), start=1):
        disk.wait(seconds, sync=since)
    disk.wait(0.1)
    disk.wait(0.8, read=7)  # Reads may queue for this long on a healthy disk.
    disk.wait(2, read=8)
    assert (disk.stall.stalls, disk.stall.long_stalls) == (3, 2)
