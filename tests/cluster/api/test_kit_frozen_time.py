"""Tests that the kit's timeouts end while an application's test has frozen time."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.long]

# freezegun patches every loaded module, so it runs in a process of its own.
PROGRAM = """
import asyncio, sys, freezegun, pytest
from kvclient.testing import Cluster, KitError, coordinator, node_calls, process

def times_out(call, *arguments, **options):
    with pytest.raises(KitError, match="after 0|within 0|no node responds|via n1 failed"):
        call(*arguments, **options)

with freezegun.freeze_time("2001-01-01"):
    times_out(process.until, lambda: False, 0.05, "never")
    silent = Cluster(1, command=[sys.executable, "-c", "import time; time.sleep(60)"])
    silent.open()
    times_out(silent.start, timeout_s=0.05)
    assert not silent._node("n1").wait(0.05)
    silent.close()
    with Cluster(2) as cluster:
        cluster.pause("n2")
        times_out(cluster.change, "remove n2", 0.2)
        times_out(asyncio.run, cluster.async_change("remove n2", 0.2))
        cluster.pause("n1")
        node_calls._STATUS_S = coordinator._TIMEOUT_S = 0.05
        times_out(cluster.via("n1").get, "k")
        times_out(node_calls.newest_topology, [cluster._node("n1")])
        cluster.undo_faults = lambda timeout_s: None
        cluster._node("n1").is_paused = False  # The node hangs, and the kit does not know it.
        times_out(cluster.reset, 0.1)
"""


def test_the_kits_timeouts_end_under_freezegun():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=50)
