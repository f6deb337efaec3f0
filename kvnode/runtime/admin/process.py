"""The standard Prometheus process metrics, and kvnode's build information.

These are available from the start of the process, before the store is open.
"""

from __future__ import annotations

import platform
from collections.abc import Iterator

from prometheus_client import GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.core import InfoMetricFamily
from prometheus_client.registry import Collector, CollectorRegistry

import kvnode


class Build(Collector):
    """Exports the `kvnode_build` info metric."""

    def collect(self) -> Iterator[InfoMetricFamily]:
        """Yield the versions of kvnode and Python."""
        labels = {"version": kvnode.__version__, "python": platform.python_version()}
        yield InfoMetricFamily("kvnode_build", "Versions of kvnode and Python.", value=labels)


def add_process(registry: CollectorRegistry) -> None:
    """Register the build, process, platform and garbage collector metrics."""
    registry.register(Build())
    for each in (ProcessCollector, PlatformCollector, GCCollector):
        each(registry=registry)
