"""Tests that a node cut off from all peers suspects them quickly, even on high-jitter links."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from kvnode.core.membership.liveness.detector import FailureDetector
from kvnode.core.messages.events import Instant, PeerSuspect
from kvnode.core.settings import Limits

MS = 1_000


def silent_after_ms(
    peers: Collection[int], *, asked: Collection[int], heard: Collection[int] = ()
) -> dict[int, int]:
    """Return the time in ms after which each peer becomes suspect.

    The detector first learns that echoes take up to 0.15 s. After that, only the peers in `heard`
    respond.
    """
    now = 1_000 * MS
    detector = FailureDetector(Limits(), Instant(now))
    for node in peers:
        detector.add(node, Instant(now))
        detector.on_opened(node, 7, Instant(now))
    for wait_ms in (2, 150) * 20:
        numbers = {node: detector.begin_beat(node, Instant(now)) for node in peers}
        now += wait_ms * MS
        while (due := detector.next_poll()) < now:
            assert not detector.poll(due).changes
        for node, number in numbers.items():
            detector.on_echo(node, number, Instant(now))
    for node in asked:
        detector.on_requests(node, Instant(now))
    found = {}
    while (due := detector.next_poll()) < now + 900 * MS:
        look = detector.poll(due)
        for change in look.changes:
            assert isinstance(change.event, PeerSuspect)
            found[change.event.node] = (due - now) // MS
        for node in look.beats:
            number = detector.begin_beat(node, due)
            if node in heard:
                detector.on_echo(node, number, due)
        for node in heard:
            detector.on_responses(node, due, has_more=False)
    return found


def test_isolated_node_suspects_peers_with_outstanding_requests_after_200_ms() -> None:
    found = silent_after_ms((2, 3, 4), asked=(2, 3))
    assert found.keys() == {2, 3}
    assert all(200 <= ms <= 225 for ms in found.values()), found


@pytest.mark.parametrize(
    ("peers", "asked", "heard"),
    [((2, 3, 4), (2, 3), (4,)), ((2, 3, 4), (2,), ()), ((2,), (2,), ())],
    ids=["another is heard", "the others owe nothing", "there is no other"],
)
def test_high_jitter_link_gets_a_longer_timeout_unless_the_node_is_isolated(
    peers, asked, heard
) -> None:
    found = silent_after_ms(peers, asked=asked, heard=heard)
    assert found.keys() == {*asked}
    assert all(400 <= ms <= 425 for ms in found.values()), found
