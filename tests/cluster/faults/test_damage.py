"""Corrupt, full and failing disks never give a client wrong data or a false "not found".

These tests use real nodes and clients. tests/unit/storage/test_rebuild.py tries many more kinds of
damage on the store alone.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

import kvclient
from kvnode.core.base.batch import Family, WriteBatch
from kvnode.core.keys import encode_key
from kvnode.storage.engine import open_engine
from kvproto import kv_pb2
from tests.support import seeds
from tests.support.clients.wire import Refusal, call
from tests.support.processes import syncfault
from tests.support.processes.journaled import journal_of, program, trouble_of
from tests.support.processes.nodes import NO_SUSPICION, Nodes, until
from tests.support.processes.powercut import cut_power
from tests.support.scale import scaled
from tests.support.stores import flip_bit, garble, small_disk
from tests.support.tiers import long_except
from tests.support.workloads.load import Writers, acked_by, missing_on

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_PARTS = scaled(1, soak=2)
"""The number of parts of the corruption test, each with its own cluster and seed."""
_PLACES = scaled(6, soak=100)
"""The number of corruptions that each part tries."""
_KEYS = [f"key{number}" for number in range(400)]


def value_of(key: str) -> bytes:
    # A few values are large, so that there are blob files to damage too.
    return f"value of {key} ".encode() * (4_000 if key.endswith("77") else 20)


def fill(nodes: Nodes) -> None:
    """Store the keys on all their replicas, because the tests stop one and then read it alone."""
    with nodes.client() as client:
        client.put_many({key: value_of(key) for key in _KEYS}, w=3)


def stopped(nodes: Nodes) -> Path:
    """Stop n3, which flushes all data to table files, and return a copy of its data directory."""
    nodes.stop("n3")
    assert max(table.stat().st_size for table in nodes.store("n3").glob("*.sst")) > 10_000
    copy = nodes.local.directory / "whole"
    shutil.copytree(nodes.node("n3").folder, copy)
    return copy


def check_reads(client: kvclient.Client) -> None:
    """Read every key with r = 1, so that the damaged node often answers alone."""
    assert client.get_many(_KEYS, r=1) == [value_of(key) for key in _KEYS]


# ---- flipped bits and truncated files ------------------------------------------------------------

_SPOILT = ("*.sst", "*.blob", "*.log", "MANIFEST-*", "CURRENT")


def spoil(store: Path, chance: random.Random) -> str:
    """Flip one bit or truncate one file at random in a store, and return a description."""
    found = (file for kind in _SPOILT for file in store.glob(kind))
    # Choose regardless of size, so that a manifest is as likely as a table.
    file = chance.choice(sorted(file for file in found if file.stat().st_size))
    at = chance.randrange(file.stat().st_size)
    if chance.random() < 0.3:
        os.truncate(file, at)
        return f"{file.name} cut at {at}"
    flip_bit(file, at)
    return f"{file.name} flipped at {at}"


@pytest.mark.timeout(scaled(300, soak=3_600))
@pytest.mark.parametrize("part", range(_PARTS))
def test_corrupt_store_never_returns_wrong_data_or_a_false_not_found(
    cluster: Cluster, part: int
) -> None:
    chance = random.Random(seeds.derive(seeds.run_seed(), f"spoilt {part}"))
    nodes = cluster()
    fill(nodes)
    whole, folder = stopped(nodes), nodes.node("n3").folder
    for _ in range(_PLACES):
        shutil.rmtree(folder)
        shutil.copytree(whole, folder)
        what = spoil(nodes.store("n3"), chance)
        nodes.local.start(["n3"])
        if (failed := nodes.local.wait_ready(["n3"])) != {}:
            assert "n3" in failed, what
            continue  # The node refused to start, and gave a reason.
        # n3 may find the damage and restart just as the client requests the topology.
        with nodes.client("n3", "n1", "n2") as client:
            check_reads(client)
        nodes.kill("n3")
        log = nodes.log("n3")
        assert "crashed" not in log, what
        assert "Traceback" not in log, what


@pytest.mark.long
def test_read_of_a_corrupt_block_rebuilds_the_store_under_the_same_pid(
    cluster: Cluster,
) -> None:
    nodes = cluster()
    fill(nodes)
    stopped(nodes)
    table = max(nodes.store("n3").glob("*.sst"), key=lambda file: file.stat().st_size)
    flip_bit(table, table.stat().st_size // 3)
    nodes.start("n3")
    pid, life = nodes.pid("n3"), nodes.status("n3").incarnation
    with nodes.client() as client:
        assert client.get_many(_KEYS) == [value_of(key) for key in _KEYS]
        until(lambda: "store_rebuilt" in nodes.log("n3"), what="rebuilding")
        nodes.wait_linked()
        assert client.get_many(_KEYS) == [value_of(key) for key in _KEYS]
        assert nodes.pid("n3") == pid
        assert nodes.status("n3").incarnation != life
        assert "alarm store_is_damaged" in nodes.log("n3")
        client.wait_converged(30)
    until(lambda: nodes.status("n3").state == "up", within_s=30, what="being proven")
    folder = nodes.node("n3").folder
    until(lambda: not (folder / "store.rebuilds").exists(), what="the end of this story")
    until(lambda: not (folder / "store.old").exists(), what="deleting the damaged files")
    nodes.stop("n3")
    assert missing_on(nodes.store("n3"), {key.encode(): value_of(key) for key in _KEYS}) == []


def test_flipped_bit_in_a_chunk_never_reaches_a_client_and_is_repaired(cluster: Cluster) -> None:
    nodes, value = cluster(), random.Random(1).randbytes(500_000)
    with nodes.client() as client:
        client.put("large", value, w=3)
    nodes.stop("n3")
    # A retried put may have left unused chunks, so damage every chunk.
    for blob in nodes.store("n3").glob("*.blob"):
        for at in range(10_000, blob.stat().st_size - 1_000, 60_000):
            flip_bit(blob, at)
    nodes.start("n3")

    def has_intact_value(quorum: int) -> bool:
        # If the scrub finds the damage first, n3 restarts and refuses some of these gets.
        with nodes.channel("n3") as channel:
            answer = call(channel, "KV/Get", kv_pb2.GetRequest(key=b"large", r=quorum))
        assert isinstance(answer, Refusal) or answer.value == value
        return not isinstance(answer, Refusal)

    for quorum in (1, 3):
        until(partial(has_intact_value, quorum), within_s=60, what=f"a get with r = {quorum}")
    until(lambda: "damaged" in nodes.log("n3"), within_s=60, what="reporting the damage")


def test_node_whose_whole_store_is_unreadable_catches_up_from_its_peers(cluster: Cluster) -> None:
    nodes = cluster()
    fill(nodes)
    stopped(nodes)
    (manifest,) = nodes.store("n3").glob("MANIFEST-*")
    garble(manifest, 20)
    nodes.start("n3")
    nodes.wait_linked()
    assert "store_set_aside" in nodes.log("n3")
    with nodes.client("n3") as client:
        check_reads(client)
        client.wait_converged(30)
    until(lambda: nodes.status("n3").state == "up", within_s=30, what="being proven")
    nodes.kill()
    assert missing_on(nodes.store("n3"), {key.encode(): value_of(key) for key in _KEYS}) == []


# ---- full disks ----------------------------------------------------------------------------------


def put_at(nodes: Nodes, name: str, **fields: Any) -> Any:
    """Put a key through this node, and return the response."""
    with nodes.channel(name) as channel:
        return call(channel, "KV/Put", kv_pb2.PutRequest(key=b"k", value=b"v", **fields))


def takes_part(nodes: Nodes, name: str) -> bool:
    """Return whether a node accepts a put with w = 3."""
    answer = put_at(nodes, name, w=3)
    if not isinstance(answer, Refusal):
        return True
    assert answer.failure is not None
    replies = {reply.node: reply.answer for reply in answer.failure.replies}
    assert replies[name] == "refused: refused_full"
    return False


@pytest.mark.root
def test_full_disk_rejects_only_puts_on_that_node_and_recovers_when_freed(
    cluster: Cluster,
) -> None:
    nodes = cluster(start=False, settings=NO_SUSPICION)  # A suspicion would change `acked_by`.
    with small_disk(nodes.node("n3").folder, 16):
        try:
            nodes.start()
            nodes.wait_linked()
            fill(nodes)
            check_full_disk(nodes, nodes.node("n3").folder / ".ballast")
        finally:
            nodes.kill()


def check_full_disk(nodes: Nodes, ballast: Path) -> None:
    with nodes.client() as client, Writers(client) as writers:
        writers.wait_for(20)
        # The reserve grows with the memtables. Go just below it, which leaves space for deletes.
        left = int(nodes.metric("n3", "disk_reserve_bytes")) - (128 << 10)
        ballast.write_bytes(bytes(_free(ballast.parent) - left))
        until(lambda: not takes_part(nodes, "n3"), what="refusing for room")
        assert set(put_at(nodes, "n3").acked_by) == {"n1", "n2"}, "it knows who has room"
        writers.wait_for(200)
        with writers.paused():
            check_what_goes_on(nodes)
            nodes.kill("n1", "n2")
            until(lambda: not nodes.peers_up("n3"), what="noticing that n3 is alone")
            check_nobody_has_room(put_at(nodes, "n3", w=1))
            nodes.start("n1", "n2")
            nodes.wait_linked()
        ballast.unlink()
        until(lambda: takes_part(nodes, "n3"), what="recovering")
        writers.wait_for(50)
    assert writers.failed == []
    assert nodes.status("n3").state == "up", "it need not be started anew"
    with nodes.client() as client:
        assert client.get_many(writers.acked) == [one.value for one in writers.acked.values()]
        assert client.get("key7") is None


def check_what_goes_on(nodes: Nodes) -> None:
    """Check that n3 still takes part in reads and deletes."""
    with nodes.client("n3") as there:
        check_reads(there)
    with nodes.channel("n3") as channel:
        gone = kv_pb2.DeleteRequest(key=b"key7", w=3)
        assert set(call(channel, "KV/Delete", gone).acked_by) == set(nodes.ids)
    assert not takes_part(nodes, "n3")


def check_nobody_has_room(answer: Any) -> None:
    assert isinstance(answer, Refusal)
    assert answer.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert answer.failure is not None
    assert answer.failure.code == kv_pb2.STORAGE_FULL
    assert answer.failure.outcome == kv_pb2.NOT_APPLIED


def _free(folder: Path) -> int:
    space = os.statvfs(folder)
    return space.f_bavail * space.f_frsize


@pytest.mark.parametrize("trouble", long_except(["crowded", "stalled"], "crowded"))
def test_node_that_cannot_write_fails_no_client_request_and_recovers(
    cluster: Cluster, trouble: str
) -> None:
    nodes = cluster(5, program=program(trouble))
    fill(nodes)
    mark = trouble_of(nodes.node("n2").folder)
    gone, kept = _KEYS[:20], _KEYS[20:]
    with nodes.client() as client, Writers(client) as writers:
        writers.wait_for(50)
        mark.touch()
        for key in gone:
            client.delete(key)
        writers.wait_for(200)
        values = [None] * len(gone) + [value_of(key) for key in kept]
        assert client.get_many(_KEYS) == values
        mark.unlink()
        nodes.wait_linked()
        writers.wait_for(50)
    assert writers.failed == []
    with nodes.client() as client:
        assert client.get_many(_KEYS, r=3) == values
        acked = writers.acked
        assert client.get_many(acked, r=3) == [one.value for one in acked.values()]


# ---- failed syncs --------------------------------------------------------------------------------


@pytest.mark.skipif(not syncfault.is_supported(), reason=syncfault.NEEDED)
def test_failed_sync_stops_the_node_without_an_ack_while_its_peers_keep_serving(
    cluster: Cluster,
) -> None:
    nodes = cluster(program=program("failing"))
    folder, pid = nodes.node("n3").folder, nodes.pid("n3")
    with nodes.client() as client, Writers(client) as writers:
        until(
            lambda: len(acked_by("n3", writers.acked)) > 50,
            what="enough that the node was among the first to acknowledge",
        )
        trouble_of(folder).touch()
        until(lambda: nodes.local.exit_status(pid) is not None, what="the node's end")
        writers.wait_for(100)
    assert writers.failed == []
    assert nodes.local.exit_status(pid) == 70
    assert "Input/output error" in nodes.log("n3")
    assert not (folder / "clean-stop").exists()
    promised = acked_by("n3", writers.acked)
    assert len(promised) > 50
    cut_power(nodes.store("n3"), journal_of(folder))
    assert missing_on(nodes.store("n3"), promised) == []

    trouble_of(folder).unlink()
    nodes.start("n3")
    nodes.wait_linked()
    with nodes.client("n3") as client:
        assert client.get_many(writers.acked) == [one.value for one in writers.acked.values()]


# ---- records with a wrong checksum ---------------------------------------------------------------


def test_corrupt_record_is_repaired_from_the_other_replicas(
    cluster: Cluster,
) -> None:
    nodes = cluster()
    fill(nodes)
    nodes.stop("n3")
    (nodes.node("n3").folder / "clean-stop").unlink()  # Otherwise it would reveal the edit.
    place, engine = encode_key("default", b"key7"), open_engine(nodes.store("n3"))
    (data,) = engine.multi_get(Family.RECORDS, [place])
    assert isinstance(data, bytes)
    batch = WriteBatch()
    batch.put(Family.RECORDS, place, data[:-1] + bytes([data[-1] ^ 1]))
    engine.write(batch)
    engine.close()

    nodes.start("n3")
    nodes.wait_linked()
    assert nodes.status("n3").state == "up"
    with nodes.client("n3") as client:
        assert client.get("key7") == value_of("key7")
        until(lambda: answers_from_all(client), what="recovering")
    assert "alarm a local record is damaged" in nodes.log("n3")
    nodes.kill("n3")
    assert missing_on(nodes.store("n3"), {b"key7": value_of("key7")}) == []


def answers_from_all(client: kvclient.Client) -> bool:
    try:
        return client.get("key7", r=3, timeout=1.0) == value_of("key7")
    except kvclient.KVError:
        return False  # n3 abstains, so only two of the three replicas respond.
