"""A granted hold shows whether another command may have got its latches."""

import pytest

from kvnode.core.requests.latches.requester import Latches, Protection
from kvnode.core.requests.latches.table import EXCLUSIVE, LatchTable
from tests.support.core.cluster import Cluster

WANTED = {"default": {7: EXCLUSIVE}}


@pytest.fixture
def tables():
    return {2: LatchTable(), 3: LatchTable()}


@pytest.fixture
def new_latches(tables):
    node = Cluster(3, jobs=())[1].node

    def new(*peers):
        latches = Latches(1, lambda: node.topology, node.latches.own_copy)
        for peer in peers:
            latches.on_peer_reachable(peer, tables[peer], is_suspect=False)
        return latches

    return new


def test_a_free_latch_at_another_replica_replaces_that_of_a_dead_one(new_latches):
    latches = new_latches(2, 3)
    hold = latches.acquire(WANTED)
    latches.on_peer_down(2)
    assert hold.protection is Protection.INTACT


def test_a_hold_is_broken_while_a_rival_has_the_replacement(new_latches):
    latches, rivals = new_latches(2, 3), new_latches(3)
    hold, rival = latches.acquire(WANTED), rivals.acquire(WANTED)
    latches.on_peer_down(2)
    assert rival.is_granted and hold.protection is Protection.BROKEN


def test_a_hold_is_broken_once_its_majority_is_gone(new_latches):
    latches = new_latches(2)
    hold = latches.acquire(WANTED)
    latches.on_peer_down(2)
    assert hold.protection is Protection.BROKEN


def test_a_hold_without_a_majority_is_broken_when_one_returns(new_latches, tables):
    latches = new_latches()
    hold = latches.acquire(WANTED)
    assert hold.lacks_majority and hold.protection is Protection.INTACT
    latches.on_peer_reachable(2, tables[2], is_suspect=False)
    assert hold.protection is Protection.BROKEN


def test_a_stall_loses_the_latches_for_good(new_latches):
    latches = new_latches(2, 3)
    hold = latches.acquire(WANTED)
    latches.on_stalled()
    latches.on_peer_down(2)
    assert hold.protection is Protection.LOST
