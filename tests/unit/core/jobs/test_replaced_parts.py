"""The parts of a replaced large value go within minutes, and those of any other value stay."""

from dataclasses import replace

import pytest

from kvnode.core.jobs.reaping.cleanup import grace_ms
from kvnode.core.ring.changes import FlushKeyspaces, changed
from kvnode.core.ring.topology import Resolve
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvproto.formats.parts import Card, split
from tests.support.core.cluster import LIMITS, Cluster
from tests.unit.core.builders import DEFAULT, topology
from tests.unit.core.jobs.eviction.caches import KEY, key, stored_parts, upload, write

SETTINGS = replace(LIMITS, max_skew_ms=10_000, cleanup_grace_ms=10_000)
DELAY_S, SHORTEST_S = grace_ms(SETTINGS) / 1_000, SETTINGS.cleanup_grace_ms / 1_000
WHOLE, GONE = [9, 9, 9], [0, 0, 0]


def with_large_value(members=3):
    cluster = Cluster(members, SETTINGS)
    cluster.advance(6)
    manifest = upload(cluster)
    cluster.advance(0.01)
    cluster.put(KEY, manifest)
    return cluster, manifest


def hurry(cluster):
    for number in cluster.running:
        cluster[number].node.background.part_remover.hurry()
        cluster.turn(number)


def pending(cluster):
    entries = (cluster[number].replica.replaced.entries for number in cluster.running)
    return [sum(value.size for value in each.values()) for each in entries]


def removable(cluster):
    return cluster[1].node.background.part_remover.removable_bytes


@pytest.mark.parametrize("end", ["delete", "small value", "large value", "expiry"])
def test_parts_are_removed_after_the_delay_however_the_value_ends(end):
    cluster, _ = with_large_value()
    operations = {
        "delete": Delete,
        "small value": lambda: Put(b"v"),
        "large value": lambda: Put(upload(cluster, number=1)),
        "expiry": lambda: Touch(cluster.wall_ms + 1_000),
    }
    write(cluster, operations[end](), KEY)
    before = stored_parts(cluster)
    cluster.advance(DELAY_S - 1)
    assert stored_parts(cluster) == before
    assert pending(cluster) == [8_000] * 3
    assert removable(cluster) == 8_000
    cluster.advance(DELAY_S)
    assert stored_parts(cluster) == (WHOLE if end == "large value" else GONE)
    assert pending(cluster) == [0] * 3


@pytest.mark.parametrize("reason", ["compact", "a full disk"])
def test_parts_go_sooner_when_space_is_needed_but_outlast_retries_of_their_manifest(reason):
    cluster, _ = with_large_value()
    write(cluster, Delete(), KEY)
    if reason == "compact":
        hurry(cluster)
    else:
        for number in cluster.running:
            cluster[number].replica.note_disk_space(is_full=True, is_exhausted=False)
            cluster.turn(number)
    cluster.advance(SHORTEST_S - 1)
    assert stored_parts(cluster) == WHOLE
    cluster.advance(4)
    assert stored_parts(cluster) == GONE


def test_an_upload_and_a_touched_value_keep_their_parts():
    cluster, _ = with_large_value()
    upload(cluster, number=1)
    write(cluster, Touch(cluster.wall_ms + 3_600_000), KEY)
    hurry(cluster)
    cluster.advance(2 * DELAY_S)
    assert stored_parts(cluster) == [18] * 3


def test_a_manifest_that_is_stored_again_keeps_its_parts_until_it_is_replaced_again():
    cluster, manifest = with_large_value()
    write(cluster, Put(b"v"), KEY)
    write(cluster, Put(manifest), KEY)
    cluster.advance(2 * DELAY_S)
    assert stored_parts(cluster) == WHOLE
    write(cluster, Delete(), KEY)
    cluster.advance(DELAY_S + 5)
    assert stored_parts(cluster) == GONE


def test_a_sibling_keeps_its_parts():
    cluster, _ = with_large_value(
        topology(3, keyspaces=[replace(DEFAULT, resolve=Resolve.SIBLINGS)])
    )
    write(cluster, Put(b"rival", is_explicit=True), KEY)
    hurry(cluster)
    cluster.advance(2 * DELAY_S)
    assert stored_parts(cluster) == WHOLE


def test_the_loser_of_a_conflict_keeps_its_parts_until_space_is_needed():
    cluster, _ = with_large_value()
    write(cluster, Put(b"rival", is_explicit=True), KEY)
    cluster.advance(3 * DELAY_S)
    assert (len(cluster[1].record(KEY).versions), stored_parts(cluster)) == (1, WHOLE)
    hurry(cluster)
    cluster.advance(2)
    assert stored_parts(cluster) == GONE


def test_parts_stay_while_a_node_is_down_and_go_after_all_nodes_have_restarted():
    cluster, _ = with_large_value()
    cluster.stop(3)
    write(cluster, Delete(), KEY)
    hurry(cluster)
    cluster.advance(2 * DELAY_S)
    assert stored_parts(cluster) == [9, 9]
    assert removable(cluster) == 0
    assert not cluster[1].node.background.part_remover.hurried
    for number in (1, 2, 3):
        cluster.restart(number)
    cluster.advance(DELAY_S / 2)
    assert stored_parts(cluster) == GONE


def test_the_values_of_a_flushed_keyspace_are_forgotten_while_a_node_is_down():
    cluster, _ = with_large_value()
    cluster.stop(3)
    write(cluster, Delete(), KEY)
    cluster.advance(DELAY_S)
    assert pending(cluster) == [8_000] * 2
    cluster.install(changed(cluster.topology, [FlushKeyspaces(("default",))], b"flush"), 1, 2)
    cluster.advance(2)
    assert pending(cluster) == [0] * 2


def test_a_manifest_that_only_a_hint_holds_keeps_its_parts():
    cluster, manifest = with_large_value(4)
    write(cluster, Delete(), KEY)
    before, (fallback,) = stored_parts(cluster), {1, 2, 3, 4} - {*cluster.replicas(KEY)}
    cluster.disconnect(fallback)
    cluster.advance(1)
    cluster.put(KEY, manifest, to=fallback, w=1)
    assert cluster[fallback].node.hints.pending
    cluster.drops = lambda sender, receiver, message: (
        getattr(message, "key", None) == KEY and hasattr(message, "kind")
    )
    cluster.connect(fallback)
    cluster.advance(2 * DELAY_S)
    assert cluster[fallback].node.hints.pending
    assert stored_parts(cluster) == before


def test_a_restore_that_has_written_the_card_again_keeps_the_parts():
    cluster, manifest = with_large_value()
    write(cluster, Delete(), KEY)
    write(cluster, Put(Card(count=8, key=b"k").encoded()), key(split(manifest).card(b"k")))
    hurry(cluster)
    cluster.advance(2 * DELAY_S)
    assert stored_parts(cluster) == WHOLE
