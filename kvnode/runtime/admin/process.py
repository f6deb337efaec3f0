"""Figures of this process and of what it runs, named as by all of Prometheus' own clients.

Law: they are told from the start on, before there is a node. Tests:
tests/unit/runtime/admin/test_http.py. Left out: those of the node (kvnode.runtime.admin.metrics).
"""

from __future__ import annotations

import platform
from collections.abc import Iterator

from prometheus_client import GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.core import InfoMetricFamily
from prometheus_client.registry import Collector, CollectorRegistry

import kvnode
from kvnode.core.versions.record import HAS_EXTENSION


class Build(Collector):
    """Which kvnode this is."""

    def collect(self) -> Iterator[InfoMetricFamily]:
        """Yield the versions of kvnode and Python, and whether the C extension is loaded."""
        labels = {
            "version": kvnode.__version__,
            "python": platform.python_version(),
            "with_c_extension": "true" if HAS_EXTENSION else "false",
        }
        yield InfoMetricFamily("kvnode_build", "Which kvnode this is.", value=labels)


def add_process(registry: CollectorRegistry) -> None:
    """Have a registry tell of this process."""
    registry.register(Build())
    for each in (ProcessCollector, PlatformCollector, GCCollector):
        each(registry=registry)
