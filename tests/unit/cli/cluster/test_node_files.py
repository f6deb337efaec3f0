"""The addresses of a local node."""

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
def test_the_metrics_url_is_valid_for_ipv4_and_ipv6(address: str, metrics: str) -> None:
    assert local_node(Path("d"), NodeConfig(id="n1", address=address)).metrics == metrics
