"""Explains to a person how a conflict between concurrent versions was resolved.

Nodes report the rule that chose a version as a short text. That text is stored in conflict logs and
backups, and programs may compare it, so it is reworded only for a terminal.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvclient.results import Sibling
from kvnode.cli import terminal
from kvnode.reports.sibling_outcomes import Contender, Outcome, outcomes
from kvproto.text.formatting import plain_rule

VOTES_NOTE = (
    "A replica votes for a version by accepting it from the write's coordinator, not by repair."
)
"""The note under a table that has a column of votes."""


def shown_rule(rule: str) -> str:
    """Return a node's rule in plainer words on a terminal, and unchanged for a pipe."""
    return plain_rule(rule) if terminal.is_terminal() else rule


def shown_outcomes(siblings: Sequence[Sibling], resolve: str, *, wins: str) -> list[str]:
    """Return the outcome of each sibling of an open conflict. `wins` is the text for the winner."""
    texts = {
        Outcome.WINS: wins,
        Outcome.LOSES: "-",
        Outcome.OUTDATED: "too old for votes",
        Outcome.EQUAL: "same value",
        Outcome.AWAITS_MERGE: "awaits merge",
    }
    contenders = [
        # A value that was too large for the response is not known to equal any other.
        Contender(
            one.dot if one.value is None and not one.is_tombstone else one.value,
            one.timestamp,
            one.has_won,
            one.awaits_merge,
        )
        for one in siblings
    ]
    return [texts[outcome] for outcome in outcomes(contenders, resolve)]
