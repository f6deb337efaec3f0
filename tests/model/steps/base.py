"""The interface of a step, and the registries that the generator and the replay use."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from tests.model import clients, values
from tests.model.reference.layout import Layout
from tests.model.reference.model import Place
from tests.model.world import World

Draw = Callable[[random.Random, Layout], "Step | Sequence[Step] | None"]
"""Returns a step or a scenario of several steps; None if it makes no sense at this point."""

STEP_TYPES: dict[str, type[Step]] = {}
DRAWS: list[tuple[Draw, int]] = []
USER_DRAWS: list[tuple[Draw, int]] = []
"""Drawn only on request, so that they do not change the sequence of a seed without users."""
REGION_DRAWS: list[tuple[Draw, int]] = []
"""Drawn only for a cluster with regions."""
INTERLEAVED_DRAWS: list[tuple[Draw, int]] = []
"""Drawn between the others from a random stream of their own, so that they do not change which
other steps a seed gives. They must leave the layout unchanged.
"""
ADDED_DRAWS: list[tuple[Draw, int]] = []
"""Like INTERLEAVED_DRAWS, but from a third stream, so that they do not change those either."""


class Step:
    """One action on the cluster and on the model. Its fields are plain JSON values."""

    is_read: ClassVar[bool] = False
    """The step changes nothing, so the shrinker tries to remove it first."""
    needs_users: ClassVar[bool] = False
    """The step needs a secured cluster."""
    needs_regions: ClassVar[bool] = False
    needs_groups: ClassVar[bool] = False
    """The step needs a cluster with regions."""

    def is_possible(self, layout: Layout) -> bool:
        """Return whether the step can run. Otherwise it is skipped."""
        return True

    def run(self, world: World) -> None:
        """Act on the cluster, check the result against the model, and update the model."""
        raise NotImplementedError

    def update_layout(self, layout: Layout) -> None:
        """Record the step's effect on the structure of the cluster, after it has run."""


def step(
    per_round: int = 0,
    *,
    needs_users: bool = False,
    is_interleaved: bool = False,
    is_added: bool = False,
) -> Callable[[type], type]:
    """Make a class a frozen dataclass and register it. Its `draw` is called `per_round` times."""

    def register(cls: type) -> type:
        cls = dataclass(frozen=True, kw_only=True)(cls)
        STEP_TYPES[cls.__name__] = cls
        cls.needs_users = needs_users
        if per_round:
            draws = USER_DRAWS if needs_users else INTERLEAVED_DRAWS if is_interleaved else DRAWS
            draws = ADDED_DRAWS if is_added else draws
            (REGION_DRAWS if cls.needs_regions else draws).append((cls.draw, per_round))
        return cls

    return register


def scenario(per_round: int = 1, *, is_interleaved: bool = False) -> Callable[[Draw], Draw]:
    """Register a function that draws a sequence of steps which would rarely occur at random."""

    def register(draw: Draw) -> Draw:
        (INTERLEAVED_DRAWS if is_interleaved else DRAWS).append((draw, per_round))
        return draw

    return register


@dataclass(frozen=True, kw_only=True)
class DataStep(Step):
    """A step in which a client reads or writes a keyspace, or a collection if one is named."""

    client: str = "a"
    keyspace: str = "default"
    collection: str = ""

    @property
    def place(self) -> Place:
        return Place(self.keyspace, values.key_bytes(self.collection))

    def is_possible(self, layout: Layout) -> bool:
        if self.is_read:
            return self.keyspace in layout.keyspaces
        return layout.is_writable(self.keyspace)


@dataclass(frozen=True, kw_only=True)
class KeyStep(DataStep):
    """A step about one key."""

    key: str

    @property
    def key_bytes(self) -> bytes:
        return values.key_bytes(self.key)


def draw_keyspace(rng: random.Random, layout: Layout) -> str:
    return rng.choice(sorted(layout.keyspaces))


def draw_place(rng: random.Random, layout: Layout) -> dict[str, Any]:
    """Return the fields of a DataStep."""
    return {
        "client": rng.choice(clients.NAMES),
        "keyspace": draw_keyspace(rng, layout),
        "collection": rng.choice(values.COLLECTIONS) if rng.random() < 0.3 else "",
    }


def draw_key(
    rng: random.Random, layout: Layout, keys: Sequence[str] = values.KEYS
) -> dict[str, Any]:
    """Return the fields of a KeyStep. Most steps return to a recently used key."""
    recent = [each for each in layout.recent_keys[-8:] if each["key"] in keys]
    recent = [each for each in recent if each["keyspace"] in layout.keyspaces]
    if recent and rng.random() < 0.6:
        return {**rng.choice(recent), "client": rng.choice(clients.NAMES)}
    fields = {**draw_place(rng, layout), "key": rng.choice(keys)}
    layout.recent_keys.append(fields)
    return fields
