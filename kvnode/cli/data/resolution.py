"""Explains to a person how a conflict between concurrent versions was resolved.

Nodes report the rule that chose a version as a short text. That text is stored in conflict logs and
backups, and programs may compare it, so it is reworded only for a terminal.
"""

from __future__ import annotations

from kvnode.cli import terminal

VOTES_NOTE = (
    "A replica votes for a version by accepting it from the write's coordinator, not by repair."
)
"""The note under a table that has a column of votes."""

_REWORDED = {
    "no version is held": "no replica that responded has the key",
    "concurrent versions: the newest by HLC": "latest timestamp of the concurrent versions",
    "no votes: the newest by HLC": "latest timestamp, as no version has a vote",
    "newer; the key had more concurrent versions than are kept": (
        "newer, and the key had too many siblings to keep them all"
    ),
}


def shown_rule(rule: str) -> str:
    """Return a node's rule in plainer words on a terminal, and unchanged for a pipe."""
    if terminal.is_terminal():
        for reported, plain in _REWORDED.items():
            rule = rule.replace(reported, plain)
    return rule
