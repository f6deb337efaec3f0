"""Where a node of this machine is found."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.cli.cluster.node_files import local_node
from kvnode.runtime.settings.config import NodeConfig


@pytest.mark.parametrize(
    ("address", "metrics"),
    [
        ("127.0.0.1:7001", "http://127.0.0.1:8001/metrics"),
        ("[::1]:7001", "http://[::1]:8001/metrics"),
    ],
)
def test_the_address_of_a_nodes_metrics_can_be_opened(address: str, metrics: str) -> None:
    assert local_node(Path("d"), NodeConfig(id="n1", address=address)).metrics == metrics
