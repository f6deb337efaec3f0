"""Every write that a node acknowledged is on its disk after a kill and after a power cut.

A killed process loses nothing that reached the page cache, so a kill alone cannot reveal a missing
sync. The power-cut tests therefore remove some or all of the unsynced tail of each log
(tests/support/processes/powercut.py). One test confirms that this catches a node that does not
sync.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator

import pytest

from kvnode.core.keys import encode_key, partition_of_key
from tests.support import seeds
from tests.support.processes.journaled import journal_of, program, trouble_of
from tests.support.processes.nodes import Nodes, until
from tests.support.processes.powercut import cut_power
from tests.support.scale import scaled
from tests.support.stores import flip_bit, newest
from tests.support.tiers import long_except
from tests.support.workloads.load import Writers, acked_by, missing_on

Cluster = Callable[..., Nodes]

_ROUNDS = scaled(3, soak=200)
_PATIENT = "\n[limits]\nperiodic_sync_ms = 60000\n"
"""Settings that delay the periodic sync, so that it cannot hide a missing sync."""

_REST_S = 60.0
_SOON_S = 2.0
"""A short client timeout, so that writes in flight fail soon after all nodes are killed."""


@pytest.mark.timeout(scaled(300, soak=1_800))
@pytest.mark.slow
def test_a_kill_under_load_loses_nothing_that_was_acknowledged(cluster: Cluster) -> None:
    chance = random.Random(seeds.derive(seeds.run_seed(), "kills"))
    nodes = cluster()
    checked: dict[str, set[bytes]] = {name: set() for name in nodes.ids}
    with nodes.client() as client, Writers(client) as writers:
        for _ in range(_ROUNDS):
            victim = chance.choice(nodes.ids)
            writers.wait_for(chance.randint(30, 200))
            nodes.kill(victim)
            with writers.paused():
                check_new(nodes, victim, writers, checked[victim])
                nodes.start(victim)
                nodes.wait_linked()
    assert writers.failed == []
    assert sum(map(len, checked.values())) > 10 * _ROUNDS
    nodes.kill()
    for name in nodes.ids:
        assert missing_on(nodes.store(name), acked_by(name, writers.acked)) == []


def check_new(nodes: Nodes, name: str, writers: Writers, checked: set[bytes]) -> None:
    """Check that a dead node's store has the writes that it acknowledged since the last check."""
    promised = acked_by(name, writers.acked)
    new = {key: value for key, value in promised.items() if key not in checked}
    assert missing_on(nodes.store(name), new) == []
    checked.update(new)


def test_when_power_is_lost_everywhere_every_acknowledged_write_survives(cluster: Cluster) -> None:
    nodes = cluster(program=program("faithful"), settings=_PATIENT)
    with nodes.client(timeout=_SOON_S) as client, Writers(client) as writers:
        writers.wait_for(500)
        nodes.kill()
    acked = dict(writers.acked)
    chance = random.Random(seeds.derive(seeds.run_seed(), "power cuts"))
    for name in nodes.ids:
        journal = journal_of(nodes.node(name).folder)
        cut_power(nodes.store(name), journal, written=lambda log: chance.choice((0, 0.5, 1)))
        assert missing_on(nodes.store(name), acked_by(name, acked)) == []
    nodes.start()
    nodes.wait_linked()
    with nodes.client() as client:
        found = client.get_many(acked)
    assert found == [write.value for write in acked.values()]


@pytest.mark.slow
def test_a_node_that_does_not_sync_is_caught_by_a_power_cut_and_not_by_a_kill(
    cluster: Cluster,
) -> None:
    nodes = cluster(program=program("hasty"), settings=_PATIENT)
    with nodes.client(timeout=_SOON_S) as client, Writers(client) as writers:
        writers.wait_for(100)
        # A put names only the two fastest replicas, and a node may seldom be one of them.
        until(
            lambda: all(acked_by(name, writers.acked) for name in nodes.ids),
            what="acknowledgements by every node",
        )
        nodes.kill()
    for name in nodes.ids:
        promised = acked_by(name, writers.acked)
        assert missing_on(nodes.store(name), promised) == []
        cut_power(nodes.store(name), journal_of(nodes.node(name).folder))
        assert len(missing_on(nodes.store(name), promised)) == len(promised) > 0


@pytest.mark.slow
@pytest.mark.long
def test_writes_lost_from_an_older_log_are_repaired_and_kept_on_all_replicas(
    cluster: Cluster,
) -> None:
    # A second log has just been opened and stays intact. The older one loses its unsynced tail.
    nodes = cluster(program=program("behind"))
    folder, store = nodes.node("n1").folder, nodes.store("n1")
    trouble_of(folder).touch()
    written: dict[bytes, bytes] = {}
    keys = _keys_of_few_partitions()
    with nodes.client("n2", "n3") as client:
        while "n1" in nodes.local.running():
            batch = {key: key * 200 for key in itertools.islice(keys, 50)}
            client.put_many(batch)
            written |= batch
    trouble_of(folder).unlink()
    newest_log = newest(store, "*.log")
    assert cut_power(store, journal_of(folder), written=lambda log: float(log == newest_log)) > 0
    nodes.start("n1")
    assert "store_damaged what=writes are missing" in nodes.log("n1")
    with nodes.client() as client:
        client.wait_converged(_REST_S)
    nodes.kill()
    assert {name: missing_on(nodes.store(name), written) for name in nodes.ids} == {
        name: [] for name in nodes.ids
    }


def _keys_of_few_partitions() -> Iterator[bytes]:
    """Yield keys from only four partitions, so that every batch of writes touches all four."""
    for number in itertools.count():
        key = b"k%07d" % number
        if partition_of_key(encode_key("default", key), 8) < 4:
            yield key


# ---- damage at the end and in the middle of a log ------------------------------------------------

_TORN = (200).to_bytes(2, "little").join((b"csum", b"\x01" + bytes(50)))
"""The beginning of a log record whose header announces 200 bytes."""


_KEEPS_DOUBTS = "\n[limits]\nexchange_grace_ms = 60000\n"
"""Settings that keep anti-entropy from repairing anything during the test."""


@pytest.fixture
def doubtful(cluster: Cluster) -> Nodes:
    """Return a new cluster, so that the nodes' logs hold only what this test writes."""
    return cluster(settings=_KEEPS_DOUBTS)


def fill_and_kill(nodes: Nodes, victim: str) -> dict[str, bytes]:
    """Write some keys and kill a node while they are only in its log. Return the keys and
    values.
    """
    written = {f"key{number}": f"{number} of {victim} ".encode() * 20 for number in range(300)}
    pairs = list(written.items())
    with nodes.client() as client:
        for start in range(0, len(pairs), 10):  # Spread the keys over many log records.
            client.put_many(dict(pairs[start : start + 10]), w=3)
    nodes.kill(victim)
    return written


def check_there(nodes: Nodes, name: str, written: dict[str, bytes]) -> None:
    with nodes.client(name) as client:
        for r in (1, 2):
            assert client.get_many(written, r=r) == list(written.values())


@pytest.mark.slow
def test_torn_log_tail_is_dropped_and_logged_and_the_node_stays_proven(doubtful: Nodes) -> None:
    nodes, written = doubtful, fill_and_kill(doubtful, "n2")
    log = newest(nodes.store("n2"), "*.log")
    with log.open("ab") as file:
        file.write(_TORN)
    nodes.start("n2")
    nodes.wait_linked()
    assert f"log_torn file={log.name} dropped_bytes={len(_TORN)}" in nodes.log("n2")
    assert nodes.status("n2").state == "up"
    check_there(nodes, "n2", written)


@pytest.mark.slow
@pytest.mark.parametrize("bits", long_except([1, 2], 1))
def test_bit_flip_in_a_synced_log_is_reported_and_loses_no_data(doubtful: Nodes, bits) -> None:
    nodes, written = doubtful, fill_and_kill(doubtful, "n3")
    log = newest(nodes.store("n3"), "*.log")
    for offset in range(bits):
        flip_bit(log, log.stat().st_size * 3 // 4 + offset)
    lost = len(missing_on(nodes.store("n3"), {key.encode(): v for key, v in written.items()}))
    assert 0 < lost < len(written), "the flip cost nothing, or everything"
    nodes.start("n3")
    nodes.wait_linked()
    is_corrected = bits == 1
    alarm = "file_corrected" if is_corrected else "log_damaged"
    assert f"alarm {alarm} file={log.name}" in nodes.log("n3")
    assert (nodes.status("n3").state == "unproven") != is_corrected
    check_there(nodes, "n3", written)
