"""Properties of kvnode.core.turns.backlog for events of any size and arrival order."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.turns import backlog
from tests.support.core.backlog import ROOM, BacklogRig, gets, ids, puts

pytestmark = pytest.mark.slow

sizes = st.one_of(st.integers(0, 5), st.integers(0, 3 * ROOM))
frames = st.lists(st.tuples(st.booleans(), st.lists(sizes, max_size=12)), max_size=3)
turns = st.lists(frames, max_size=12)


@given(turns)
def test_every_event_is_handled_once_within_as_many_turns_as_events_before_it(
    plan: list[list[tuple[bool, list[int]]]],
) -> None:
    with patch.object(backlog, "TURN_BYTES", ROOM):
        bench = BacklogRig(*[size for turn in plan for _, frame in turn for size in frame])
        latest: dict[int, int] = {}
        came = now = 0
        while now < len(plan) or latest:
            fresh, waiting = [], len(bench.backlog) - came
            for is_get, frame in plan[now] if now < len(plan) else ():
                numbers = range(came, came + len(frame))
                came += len(frame)
                fresh.append((gets if is_get else puts)(*numbers))
                latest |= {number: now + waiting + number + 1 for number in numbers}
            for number in ids(bench.turn(*fresh)):
                assert latest.pop(number) >= now
            assert now <= max(latest.values(), default=now), "something waits for ever"
            now += 1
        assert not bench.backlog
