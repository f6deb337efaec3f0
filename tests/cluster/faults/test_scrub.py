"""The scrub continues after a restart, and shows its progress and its last full pass."""

import json
import re
import sys
import time

import pytest

from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.status import scrub_note
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow

_WITHOUT_DELAY = (
    "import sys; from kvnode.core.jobs.integrity import scrub; scrub.FIRST_US = 0\n"
    "from kvnode.cli.main import main; sys.exit(main(['serve', *sys.argv[1:]]))"
)


def test_a_pass_continues_after_a_restart_and_its_end_is_remembered(cluster):
    nodes = cluster(1, settings="\n[limits]\nscrub_bytes_per_s = 0\n")
    usual = nodes.local
    hasty = LocalCluster(usual.directory, program=(sys.executable, "-c", _WITHOUT_DELAY))

    def restart(local, *, bytes_per_s):
        nodes.stop("n1")
        config = nodes.local.directory / "cluster.toml"
        config.write_text(re.sub(r"(?<=scrub_bytes_per_s = )\d+", bytes_per_s, config.read_text()))
        nodes.local = local
        nodes.start("n1")

    def shown():
        return json.loads(nodes.run("status", "--json")[1])["nodes"][0]["scrub"]

    with nodes.client() as db:
        db.put_many({f"key{number}": bytes(10_000) for number in range(400)})
    assert shown() is None
    restart(hasty, bytes_per_s="500000")
    until(lambda: nodes.metric("n1", "scrub_progress_ratio") > 0.2, what="scrubbing")

    restart(usual, bytes_per_s="1")  # At this rate, the scrub stays where it resumes.
    assert 0.2 < shown()["progress"] < 1
    assert "no full pass yet on n1" in scrub_note([nodes.status("n1")])
    restart(hasty, bytes_per_s="100000000")
    ended_ms = until(lambda: nodes.status("n1").scrub.last_pass_ms, what="the end of the pass")
    assert abs(time.time() - ended_ms / 1_000) < 30

    restart(usual, bytes_per_s="1")
    last_pass_ms = shown()["last_pass_ms"]
    assert last_pass_ms >= ended_ms
    assert nodes.metric("n1", "scrub_last_pass_timestamp_seconds") == last_pass_ms / 1_000
    assert "last full pass" in scrub_note([nodes.status("n1")])
