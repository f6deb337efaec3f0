"""Why a topology cannot be changed so: in words for whoever asked. Where they are used:
kvnode.core.ring.changes, and tests/unit/core/ring/test_changes.py.
"""

from __future__ import annotations


class InvalidChange(Exception):
    """This topology cannot be changed so."""


class UnknownName(InvalidChange):
    """There is nothing of that name."""
