"""Runs a real cluster for an application's tests, and injects faults into it.

    from kvclient.testing import Cluster

    with Cluster(5) as cluster, cluster.client() as db:
        db.put("k", b"v")
        cluster.kill("n2")
        cluster.partition("halves")
        assert db.get("k") == b"v"
        cluster.heal()

The nodes are `kvnode` subprocesses; this package never imports the server's code. The pytest
fixture is in `kvclient.testing.fixture`. See docs/use/chaos.md.
"""

from kvclient.testing.call_faults.rounds import Fault
from kvclient.testing.cluster import Cluster
from kvclient.testing.coordinator import Coordinator
from kvclient.testing.files import KitError
from kvclient.testing.routes import Route
from kvclient.testing.shapes import SHAPES, Flow, flows_cut

__all__ = ["SHAPES", "Cluster", "Coordinator", "Fault", "Flow", "KitError", "Route", "flows_cut"]
