"""A node that hears no peer at all does not put it down to links that are often late."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from kvnode.core.liveness.detector import FailureDetector
from kvnode.core.messages import Instant, PeerSuspect
from kvnode.core.settings import Limits

MS = 1_000


def silent_after_ms(
    peers: Collection[int], *, asked: Collection[int], heard: Collection[int] = ()
) -> dict[int, int]:
    """Teach a detector that echoes take up to 0.15 s; then only those of `heard` come."""
    now = 1_000 * MS
    detector = FailureDetector(Limits(), Instant(now))
    for node in peers:
        detector.add(node, Instant(now))
        detector.on_opened(node, 7, Instant(now))
    for wait_ms in (2, 150) * 20:
        numbers = {node: detector.begin_beat(node, Instant(now)) for node in peers}
        now += wait_ms * MS
        while (due := detector.next_look()) < now:
            assert not detector.look(due).changes
        for node, number in numbers.items():
            detector.on_echo(node, number, Instant(now))
    for node in asked:
        detector.on_asked(node, Instant(now))
    found = {}
    while (due := detector.next_look()) < now + 900 * MS:
        look = detector.look(due)
        for change in look.changes:
            assert isinstance(change.event, PeerSuspect)
            found[change.event.node] = (due - now) // MS
        for node in look.beats:
            number = detector.begin_beat(node, due)
            if node in heard:
                detector.on_echo(node, number, due)
        for node in heard:
            detector.on_answered(node, due, owes=False)
    return found


def test_who_hears_nobody_goes_around_all_that_owe_after_200_ms() -> None:
    found = silent_after_ms((2, 3, 4), asked=(2, 3))
    assert found.keys() == {2, 3}
    assert all(200 <= ms <= 225 for ms in found.values()), found


@pytest.mark.parametrize(
    ("peers", "asked", "heard"),
    [((2, 3, 4), (2, 3), (4,)), ((2, 3, 4), (2,), ()), ((2,), (2,), ())],
    ids=["another is heard", "the others owe nothing", "there is no other"],
)
def test_else_a_link_that_is_often_late_is_given_its_time(peers, asked, heard) -> None:
    found = silent_after_ms(peers, asked=asked, heard=heard)
    assert found.keys() == {*asked}
    assert all(400 <= ms <= 425 for ms in found.values()), found
