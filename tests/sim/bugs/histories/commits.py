"""Transactions meet a pause or a rival at the moment that each mutant of their commits needs."""

from __future__ import annotations

from functools import partial
from itertools import count

from kvnode.runtime.clients.requests import Read, ScanRequest
from tests.sim.bugs.planted import history
from tests.sim.scenarios.commit_stage import CommitStage
from tests.sim.scenarios.stage import is_write
from tests.sim.scenarios.typed_stage import is_member_write, staging
from tests.sim.workloads.commit_workloads import ZSET


def _play(script, _seed):
    with staging():
        script().check()


finds = partial(history, _play)


def scans(key):
    return lambda request: type(request) is ScanRequest and request.collection == key.encode()


@finds("a commit is split", "a transaction writes as it goes")
def commit_is_larger_than_a_turn():
    stage = CommitStage(frame_operations=2)
    stage.world.cold_us = 2_000
    for kind in ("spread", "watched spread", "pop", "spread"):
        stage.finish(1, kind)
    assert stage.world.watch.commits.checked >= 6, "the history went otherwise"
    return stage


@finds("a reader takes no latches")
def transaction_begins_between_the_reads_of_another():
    stage = CommitStage()
    stage.finish(1, "spread")
    stage.interrupt("look", scans(ZSET), "spread")
    return stage


@finds("a commit ignores its lost latch")
def node_is_paused_between_the_read_and_the_delete_of_a_drain():
    stage = CommitStage()
    stage.finish(1, "add")
    steps = count()  # The first step reads the members, and the second one begins the DEL.
    stage.interrupt("drain", lambda it: type(it) is Read and next(steps), "add", pauses=True)
    return stage


@finds("a latch is not checked after the commit")
def network_holds_the_commit_of_a_paused_node():
    stage = CommitStage()
    stage.finish(1, "score")
    stage.hold(is_write, [3])
    stage.start(3, "score")
    stage.until(lambda: stage.world.network.links[3, 2].held)
    stage.world.hosts[3].pause()
    stage.finish(1, "score")
    stage.world.hosts[3].resume()
    for target in (1, 2):
        stage.world.network.release(3, target)
    return stage


@finds()
def node_is_paused_just_before_it_sends_a_commit():
    stage = CommitStage()
    stage.finish(1, "score")
    stage.interrupt("score", is_member_write, "score", pauses=True)
    return stage


@finds("written keys unlatched")
def two_watched_transactions_write_one_key():
    stage = CommitStage()
    stage.finish(1, "score")
    stage.interrupt("watched score", is_member_write, "watched score")
    return stage
