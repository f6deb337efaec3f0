"""Tests of running a load: freezing the garbage collector, and the final reads."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from kvclient.testing.checks import check
from kvclient.testing.drive import drive, read_all
from kvclient.testing.history import Op, Recorder
from kvclient.testing.workloads import Load, Tally
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster, Refuse, Row


class Watching(Recorder):
    """Records the number of objects frozen by the garbage collector at each operation."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen: list[int] = []

    def invoke(self, *what: Any, **more: Any) -> Op:
        self.frozen.append(gc.get_freeze_count())
        return super().invoke(*what, **more)


@pytest.mark.slow
def test_history_is_frozen_from_garbage_collection_during_the_load(cluster: FakeCluster) -> None:
    before, recorder = gc.get_freeze_count(), Watching()
    load = Load(workloads=("mixed",), seconds=0.1, rate=200, workers=4, seed=1)
    asyncio.run(drive(cluster.seeds, load, recorder, Tally()))
    assert min(recorder.frozen) > before
    assert (gc.get_freeze_count() > 0) is (before > 0)


# ---- final reads ----

KEYS = ("a", "b", "c")


def converged() -> Recorder:
    """Return a recorder with one write of each key, and the final mark."""
    recorder = Recorder()
    for key in KEYS:
        recorder.ok(recorder.invoke(0, "put", key, value=key))
    recorder.final()
    return recorder


def test_failed_final_read_is_retried(cluster: FakeCluster) -> None:
    refused: list[Row] = []

    def refuse_twice(row: Row) -> Refuse | None:
        if row.key != b"b" or len(refused) == 2:
            return None
        refused.append(row)
        return Refuse(pb.PERMISSION_DENIED)

    cluster.script(refuse_twice)
    recorder = converged()
    asyncio.run(read_all(cluster.seeds, Load(), recorder, Tally()))
    assert len(refused) == 2
    assert check(recorder.history).unread == 0


def test_unreadable_key_is_left_unread_at_the_time_limit(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Refuse(pb.PERMISSION_DENIED) if row.key == b"b" else None)
    recorder = converged()
    asyncio.run(read_all(cluster.seeds, Load(), recorder, Tally(), limit_s=0.5))
    assert check(recorder.history).unread == 1
