"""The core's type for monotonic time."""

from typing import NewType

Instant = NewType("Instant", int)
"""Microseconds on a node's monotonic clock. Instants of different nodes are not comparable."""
