"""Backs up and restores a node that runs in the process of the test."""

from __future__ import annotations

from kvclient._calls.raw_keyspace import SavedRecord
from kvnode.cli.backup.folder import SavedKeyspace
from kvnode.cli.backup.restore import Restorer
from kvnode.cli.backup.resume import find_resume_point
from kvnode.cli.backup.segments import packed
from kvnode.cli.backup.typed_keys import without_deleted_members
from kvnode.cli.progress import Lines
from kvnode.core.messages.events import Failure
from kvnode.core.messages.scans import ScanDetail
from kvnode.redis.procedures.steps import sleep
from kvnode.runtime.access.principals import ANYBODY, CALLER
from kvnode.runtime.clients.lists import encode_page
from kvnode.runtime.clients.requests import ScanRequest
from kvnode.runtime.clients.restores import check_typed_writes, restored_writes
from kvnode.runtime.clock import wall_ms
from kvproto import kv_pb2
from tests.unit.redis.builders import on_a_node


def space(name: str = "carts", *segments: str) -> SavedKeyspace:
    return SavedKeyspace(
        name=name, n=3, r=2, w=2, sloppy=True, resolve="majority", ttl_ms=0, durability="fsync",
        segments=segments,
    )  # fmt: skip


class Store:
    """A node's keyspace, as the backup and restore commands use it."""

    def __init__(self, site):
        self.site, self.taken = site, []

    async def saved(self):
        request = ScanRequest("default", ScanDetail.RECORDS)
        while True:
            page = await encode_page(request, await self.site.execute(request))
            for each in page.entries:
                yield SavedRecord(each.collection, each.key, each.value)
            if not page.next:
                return
            request = request._replace(cursor=page.next)

    def first_owner(self, key):
        return 1

    async def restore(self, several):
        self.taken += several
        rows = [kv_pb2.ListEntry(collection=c, key=k, value=v) for c, k, v in several]
        writes, expired = restored_writes(kv_pb2.RestoreRequest(entries=rows), now_ms=wall_ms())
        CALLER.set(ANYBODY)
        check_typed_writes(writes, wall_ms() + 1_000)
        for write in writes:
            assert not isinstance(result := await self.site.execute(write), Failure), result
        return expired


def backup_after(lines, *, is_reduced=True):
    records = []

    async def test(site):
        redis = site.connect()
        for line in lines:
            await redis(*line.split())
        await site.run_steps(sleep(0.003))
        every = Store(site).saved()
        records.extend([r async for r in (without_deleted_members(every) if is_reduced else every)])

    on_a_node(test)
    return records


async def restore(site, folder, records):
    keyspace, store = space("default", folder.add(b"".join(map(packed, records)))[0]), Store(site)
    point = await find_resume_point(folder, keyspace, store.saved())
    shown = Lines("restored", 0)
    await Restorer(folder).keyspace(keyspace, store, shown, done=point.segments)
    return point, store.taken
