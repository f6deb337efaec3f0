"""Waits grow while nobody answers in time, and shrink again."""

from __future__ import annotations

from kvnode.core.paxos.backoff import ProposerBackoff


def test_waits_double_up_to_a_bound_and_halve_with_each_success() -> None:
    patience, waits = ProposerBackoff(), []
    for _ in range(5):
        waits.append(patience.us)
        patience.on_late()
    assert waits == [500_000, 1_000_000, 2_000_000, 4_000_000, 4_000_000]
    for _ in range(5):
        patience.on_decided()
    assert patience.us == 500_000
