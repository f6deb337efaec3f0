"""Steps for a cluster of two regions, whose keyspaces are `local`.

The clients work in one region at a time, where the rules of a cluster of three nodes must hold
whether or not the link is cut. They move to the other region after a convergence.
"""

from __future__ import annotations

from tests.model.reference.layout import REGIONS
from tests.model.steps import conditional, keyspaces
from tests.model.steps.base import Step, step
from tests.model.steps.jobs import CommandStep
from tests.model.steps.nodes import ChangeMembers, Converge
from tests.model.steps.redis import RedisFlush, RedisSetIf
from tests.model.steps.runs import Run
from tests.model.steps.tables import TableStep


def is_regional(candidate: Step) -> bool:
    """Return whether a step needs only its own region. Paxos and the commands need more."""
    is_global = (
        isinstance(
            candidate, ChangeMembers | CommandStep | RedisFlush | RedisSetIf | Run | TableStep
        )
        or type(candidate).__module__ in (conditional.__name__, keyspaces.__name__)
        or getattr(candidate, "key", "").startswith("typed:list")
    )
    return not is_global


class RegionStep(Step):
    needs_regions = True

    @classmethod
    def draw(cls, rng, layout):
        return cls()


@step(per_round=8)
class CutRegions(RegionStep):
    def is_possible(self, layout):
        return not layout.is_cut

    def run(self, world):
        world.model.disturb()
        world.cluster.cut_region(next(iter(REGIONS)))

    def update_layout(self, layout):
        layout.is_cut = True


@step(per_round=2)
class HealRegions(RegionStep):
    """Restores the link, without waiting for the other region to catch up."""

    def is_possible(self, layout):
        return layout.is_cut

    def run(self, world):
        world.cluster.heal()

    def update_layout(self, layout):
        layout.is_cut = False


@step(per_round=3)
class SwitchRegion(RegionStep):
    """Moves all clients and their sessions to the other region, and compares everything there."""

    def run(self, world):
        Converge().run(world)
        world.clients.close(keep_sessions=True)
        world.layout.switch_region()
        Converge().run(world)
        world.layout.switch_region()  # The executor updates the layout after the step.

    def update_layout(self, layout):
        layout.converge()
        layout.switch_region()
