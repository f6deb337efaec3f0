"""What keys are called: by their bytes, or by a collection and theirs in it.

Tests: tests/unit/client/calls/test_validation.py.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias


class Entry(NamedTuple):
    """What a key in a collection is called. All of one are in its own partition."""

    collection: bytes
    key: bytes


Name: TypeAlias = bytes | Entry
