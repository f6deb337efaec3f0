"""The step that creates the evicting keyspace (tests/model/cache.py)."""

from __future__ import annotations

import kvclient
from tests.model.cache import KEYSPACE, MAX_BYTES, Cache
from tests.model.steps.base import Step, step
from tests.model.steps.keyspaces import change_topology, wait_until_known
from tests.model.subscribers import FLAGS


@step()
class UseCache(Step):
    """From now on, each step is followed by writes and reads in an evicting keyspace."""

    def is_possible(self, layout):
        return not (layout.impaired or layout.is_cut)

    def run(self, world):
        def create(db):
            level = {"consistency": "local", "resolve": "newest"} if world.layout.remote else {}
            db.create_keyspace(
                KEYSPACE,
                sloppy=False,
                max_bytes=MAX_BYTES,
                evict="lru",
                notify_keyspace_events=FLAGS,
                **level,
            )

        if world.cache is None:
            change_topology(world, "admin", create, kvclient.InvalidRequest)
            wait_until_known(world)
            world.cache = Cache(world)
