"""The step that starts the consumers of the change feed (tests/model/consumers.py)."""

from __future__ import annotations

from tests.model.steps.base import Step, step


@step()
class FollowFeeds(Step):
    """From now on, each convergence gives every keyspace a consumer, and compares its view."""

    def run(self, world):
        world.follows_feeds = True
