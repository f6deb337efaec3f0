"""The errors for invalid topology changes. Their messages are shown to the operator."""

from __future__ import annotations

from kvproto.formats.reasons import ErrorWithReason


class InvalidChange(ErrorWithReason):
    """The change cannot be applied to this topology."""


class UnknownName(InvalidChange):
    """The change names a node, keyspace or user that does not exist."""
