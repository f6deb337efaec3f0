"""A range is lost only if no replica can vouch for it."""

from dataclasses import replace
from itertools import permutations

import pytest

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.spans import EVERYTHING, single
from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.replica.lost_ranges import LOST, decode_report
from kvnode.core.replica.proofs import UNPROVEN, UnprovenPartitions
from kvnode.core.ring.topology import Evict, Keyspace
from kvnode.core.ring.types import Transfer, TransferStage
from tests.unit.core.builders import topology

TOPOLOGY = topology(3)
A, B, C = (encode_key("default", b"collection", entry) for entry in (b"a", b"b", b"c"))
P = partition_of_key(A, TOPOLOGY.partition_bits)


def replica(number, *spans, known=TOPOLOGY):
    proofs = UnprovenPartitions(number, known)
    proofs.mark_unproven(proofs.lost.partitions_in(spans), spans)
    return proofs


def restarted(proofs):
    proofs.save(batch := WriteBatch())
    stored = {key: value for _, key, value in batch.changes if value is not None}
    again = UnprovenPartitions(proofs._number, TOPOLOGY)
    again.load(stored.get(UNPROVEN), [each for each in stored.items() if each[0].startswith(LOST)])
    return again


def compare(replicas, ours, theirs):
    one, other = replicas[ours], replicas[theirs]
    report, is_proven = decode_report(other.lost.encoded(P)), other.is_proven(P)
    one.lost.on_compared(P, theirs, report, is_peer_proven=is_proven)
    generation = one.unproven_generation(P)
    one.on_complete(P, theirs, unproven_generation=generation, is_peer_proven=is_proven)


def lost_keys(proofs, keyspace="default"):
    return [key for key in (A, B, C) if proofs.lost.includes(*single(key), keyspace)]


@pytest.mark.parametrize(
    ("spans", "expected"),
    [
        ([single(A), single(B), single(C)], []),
        ([(A, C), (B, C + b"!"), EVERYTHING[0]], [B]),
        ([single(A), single(A), None], []),
    ],
)
def test_only_the_ranges_that_all_replicas_lack_remain_in_any_order(spans, expected):
    for order in [*permutations(permutations((1, 2, 3), 2))][::7]:
        replicas = {n: replica(n, *filter(None, [span])) for n, span in enumerate(spans, 1)}
        for pair in order:
            compare(replicas, *pair)
        assert [lost_keys(each) for each in replicas.values()] == [expected] * 3, order
        assert all(each.is_proven(P) for each in replicas.values())


def test_a_wiped_replica_takes_over_a_loss_and_an_acceptance_spreads():
    replicas = {1: replica(1, single(A)), 2: replica(2, single(A)), 3: replica(3)}
    replicas[3].mark_unproven([P])
    for pair in permutations(replicas, 2):
        compare(replicas, *pair)
    assert [each.lost.losses() for each in replicas.values()] == [{"default": [P]}] * 3
    replicas[1].lost.accept(["default"])
    compare(replicas, 2, 1)
    assert [lost_keys(each) for each in replicas.values()] == [[], [], [A]]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_joining_replica_reports_only_what_all_its_peers_have_lost(is_lost):
    known = topology(4, keyspaces=[Keyspace(name="default")])
    old = known.owner_numbers[P]
    (new,) = {1, 2, 3, 4} - {*old}
    transfer = Transfer(P, (new, *old[1:]), TransferStage.FILLING)
    moving = replace(known, transfers=(transfer,))
    for order in permutations(old):
        replicas = {number: replica(number, known=moving) for number in (*old, new)}
        for number in old if is_lost else old[:1]:
            replicas[number].mark_unproven([P], (single(A),))
        for peer in order:
            compare(replicas, new, peer)
            assert not replicas[new].lost.losses()
        assert lost_keys(replicas[new]) == [A] * is_lost


def test_a_peer_vouches_only_for_the_keyspaces_that_it_replicates():
    narrow, cache = Keyspace(name="narrow", n=1, r=1, w=1), Keyspace(name="cache")
    cache = replace(cache, max_bytes=1 << 20, evict=Evict.LRU)
    known = replace(TOPOLOGY, keyspaces=(*TOPOLOGY.keyspaces, narrow, cache))
    first, *others = known.owner_numbers[P]
    replicas = {number: replica(number, known=known) for number in others}
    replicas[first] = replica(first, *EVERYTHING, known=known)
    for peer in others:
        replicas[first].lost.on_report(P, peer, has_all=True)
        compare(replicas, first, peer)
    assert replicas[first].lost.losses() == {"narrow": [P]}
    assert not replicas[first].lost.is_all_elsewhere()


def test_what_was_lost_is_elsewhere_only_while_enough_peers_have_all_of_it():
    lost = replica(1, single(A)).lost
    for peer in (2, 3):
        assert not lost.is_all_elsewhere()
        lost.on_report(P, peer, has_all=True)
    assert lost.is_all_elsewhere()
    lost.on_down(3)
    assert not lost.is_all_elsewhere()


@pytest.mark.parametrize(("missing", "expected"), [((), [A]), (None, [A, B, C])])
def test_ranges_survive_a_restart_and_grow_only_if_more_may_be_missing(missing, expected):
    proofs = restarted(replica(1, single(A)))
    proofs.mark_unproven([P], missing)
    assert lost_keys(proofs) == expected


@pytest.mark.parametrize("restart", [restarted, lambda proofs: proofs])
@pytest.mark.parametrize(("missing", "expected"), [((), []), (None, [A, B, C])])
def test_an_unproven_peer_vouches_only_if_its_store_is_intact(missing, expected, restart):
    replicas = {1: replica(1, *EVERYTHING)}
    for number in (2, 3):
        proofs = replica(number)
        proofs.mark_unproven([P], missing)
        replicas[number] = restart(proofs)
        assert not replicas[number].is_proven(P)
        assert not replicas[number].lost.damaged
    for pair in permutations(replicas, 2):
        compare(replicas, *pair)
    assert [lost_keys(each) for each in replicas.values()] == [expected] * 3
