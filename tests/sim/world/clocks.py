"""Keeps wrong clocks wrong, for the histories that need one."""

from __future__ import annotations

from unittest.mock import patch

from kvnode.core.membership.liveness import cluster_time

uncorrected_clocks = patch.object(cluster_time, "TOLERANCE_MS", 1 << 62)
"""Decorates a history in which no node corrects its clock, as when it cannot detect the error."""
