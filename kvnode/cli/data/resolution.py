"""Explains to a person how a conflict between concurrent versions was resolved.

Nodes report the rule that chose a version as a short text. That text is stored in conflict logs and
backups, and programs may compare it, so it is reworded only for a terminal.
"""

from __future__ import annotations

from kvnode.cli import terminal
from kvproto.formatting import plain_rule

VOTES_NOTE = (
    "A replica votes for a version by accepting it from the write's coordinator, not by repair."
)
"""The note under a table that has a column of votes."""


def shown_rule(rule: str) -> str:
    """Return a node's rule in plainer words on a terminal, and unchanged for a pipe."""
    return plain_rule(rule) if terminal.is_terminal() else rule
