"""Generates a sequence of steps from a seed.

A sequence consists of rounds. Each round draws every registered step and scenario a fixed number of
times in random order, so even one round covers every feature. The same seed always gives the same
sequence, because the generator never looks at the cluster.
"""

from __future__ import annotations

import random
from collections import deque

from tests.model.reference.layout import Layout
from tests.model.steps.base import (
    ADDED_DRAWS,
    DRAWS,
    INTERLEAVED_DRAWS,
    REGION_DRAWS,
    USER_DRAWS,
    Draw,
    Step,
)
from tests.model.steps.caches import UseCache
from tests.model.steps.feeds import FollowFeeds
from tests.model.steps.regions import is_regional
from tests.model.steps.tables import UseTables

_TRIES = 12
"""How often a round retries drawing a step that is impossible, each time a few steps later."""


def generate(seed: int, layout: Layout, rounds: int = 1, *, users: bool = False) -> list[Step]:
    """Return the steps for a seed. `layout` is the initial layout, and is modified."""
    rng, other_rng = random.Random(seed), random.Random(f"interleaved {seed}")
    added_rng = random.Random(f"added {seed}")
    steps: list[Step] = [FollowFeeds(), UseCache(), *([] if layout.remote else [UseTables()])]
    registered = [*DRAWS, *(USER_DRAWS if users else ()), *(REGION_DRAWS if layout.remote else ())]
    for _ in range(rounds):
        waiting = deque((draw, _TRIES) for draw in _shuffled(registered, rng))
        interleaved = _shuffled(INTERLEAVED_DRAWS, other_rng)
        added = _shuffled(ADDED_DRAWS, added_rng)
        while waiting:
            while other_rng.random() * len(waiting) < len(interleaved):
                steps += _possible_steps(interleaved.pop(), other_rng, layout)
            while added_rng.random() * len(waiting) < len(added):
                steps += _possible_steps(added.pop(), added_rng, layout)
            draw, tries = waiting.popleft()
            drawn = _possible_steps(draw, rng, layout)
            steps += drawn
            if not drawn and tries > 1:
                waiting.insert(rng.randrange(5, 40), (draw, tries - 1))
    return steps


def _shuffled(registered: list[tuple[Draw, int]], rng: random.Random) -> list[Draw]:
    draws = [draw for draw, count in registered for _ in range(count)]
    rng.shuffle(draws)
    return draws


def _possible_steps(draw: Draw, rng: random.Random, layout: Layout) -> list[Step]:
    drawn = draw(rng, layout) or []
    possible = []
    for step in [drawn] if isinstance(drawn, Step) else drawn:
        if step.is_possible(layout) and (not layout.remote or is_regional(step)):
            step.update_layout(layout)
            possible.append(step)
    return possible
