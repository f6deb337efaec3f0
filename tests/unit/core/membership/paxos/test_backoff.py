"""Tests that the proposer's timeout grows after timeouts and shrinks after successes."""

from __future__ import annotations

from kvnode.core.membership.paxos.backoff import ProposerBackoff


def test_timeout_doubles_up_to_a_limit_and_halves_with_each_success() -> None:
    patience, waits = ProposerBackoff(), []
    for _ in range(5):
        waits.append(patience.us)
        patience.on_late()
    assert waits == [500_000, 1_000_000, 2_000_000, 4_000_000, 4_000_000]
    for _ in range(5):
        patience.on_decided()
    assert patience.us == 500_000
