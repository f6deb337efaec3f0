"""How long the CLI waits for nodes that start together, with a simulated clock."""

import pytest

from kvnode.cli.cluster import local, starting
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import LocalNode
from kvnode.runtime.settings.config import default_config
from kvproto.transport import ready_probe
from kvproto.transport.ready_probe import ReadyResponse


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.mark.parametrize(("count", "failed"), [(3, 3), (60, 0)])
def test_only_many_nodes_may_take_long_to_reach_each_other(count, failed, tmp_path, monkeypatch):
    """The nodes reject requests for 20 s, and are ready after 60 s."""
    cluster, clock = LocalCluster.create(tmp_path / "data", default_config(count, 20_000)), Clock()
    for module in (local, starting, ready_probe):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(ready_probe, "monotonic", clock.monotonic)
    monkeypatch.setattr(LocalNode, "process", lambda _: object())
    monkeypatch.setattr(LocalNode, "probe", lambda _: ReadyResponse(clock.now > 20, ""))
    monkeypatch.setattr(LocalNode, "why_not_ready", lambda _: "" if clock.now > 60 else "no links")
    monkeypatch.setattr(LocalCluster, "_refusals", lambda _, nodes: {x.id: "new" for x in nodes})

    outcome = starting.wait_started(cluster, cluster.nodes, lambda name, state: None)

    assert (len(outcome.failed), outcome.rejoining) == (failed, {})
