"""Hinted handoff: writes for unreachable replicas are stored, reported, delivered and never
lost.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import grpc
import pytest

import kvclient
from kvclient.testing import Cluster as Kit
from kvnode.core.base.batch import Family
from kvnode.core.keys import encode_key
from kvnode.core.replica.hints import decode_hint, hint_key
from kvnode.core.versions.record import decode
from kvnode.storage.engine import open_read_only
from kvproto import kv_pb2
from tests.support.clients.wire import Refusal, call
from tests.support.processes.cluster_state import are_alone, keys_of, owners, pending
from tests.support.processes.journaled import journal_of, program, trouble_of
from tests.support.processes.nodes import Nodes, finished, output, until
from tests.support.processes.powercut import cut_power
from tests.support.scale import is_soak
from tests.support.workloads.load import missing_on

Cluster = Callable[..., Nodes]

_STRICT = "\n[keyspace.strict]\nsloppy = false\n"
_PATIENT = "\n[limits]\nperiodic_sync_ms = 60000\nfailover_ms = 10000\n"
"""Settings that delay the periodic sync, so that it cannot hide a missing sync. They also delay
failover, because a retry on a busy machine would sync a hint twice.
"""
_REST_S = 60.0
_USERS = 4
_SYNCS = (1, _USERS + 2) if not is_soak() else range(1, 21)
"""The syncs during which the fallback node is killed. In CI, the second is late enough for some
hints to have been acknowledged.
"""


def not_kept(store: Path, owner: int, writes: Mapping[bytes, bytes]) -> list[bytes]:
    """Return the keys for which a stopped node's store has no matching hint for `owner`."""
    reader = open_read_only(store)
    try:
        places = [encode_key("default", key) for key in writes]
        found = reader.multi_get(Family.HINTS, [hint_key(owner, place) for place in places])
    finally:
        reader.close()
    missing = []
    for (key, value), place, data in zip(writes.items(), places, found, strict=True):
        versions = (
            decode(place, decode_hint(data).record).versions if isinstance(data, bytes) else ()
        )
        if all(version.value != value for version in versions):
            missing.append(key)
    return missing


def command(nodes: Nodes, *words: str) -> str:
    with finished(nodes.command(*words, "--data", str(nodes.local.directory))) as running:
        return output(running, within_s=_REST_S + 3)


def test_hints_for_a_dead_replica_are_stored_reported_and_delivered(cluster: Cluster) -> None:
    nodes = cluster(5)
    with nodes.client() as db:
        writes = {b"k%d" % number: b"v%d" % number for number in range(200)}
        missed = [key for key in writes if "n2" in owners(db, key)]
        nodes.kill("n2")
        # A put that two other replicas acknowledge before the failure is detected gets no hint.
        until(lambda: are_alone(db, "n1", "n3", "n4", "n5"), what="noticing a death")
        db.put_many(writes)
        # The third write, which the put did not wait for, may still be in flight. If a fallback was
        # slow, a second one was used too, and both hold the hint.
        until(lambda: pending(db, "n2") >= len(missed), what="keeping what n2 misses")

        # On a busy machine a live node may have been suspect briefly. It gets its hints soon.
        others = ("n1", "n3", "n4", "n5")
        until(lambda: not any(pending(db, each) for each in others), what="delivery to the living")

        shown = json.loads(command(nodes, "hints", "--json"))["nodes"]
        assert [node["hints"] for node in shown if node["id"] == "n2"] == [None]
        kept = [each for node in shown for each in node["hints"] or () if each["pending"]]
        assert sum(each["pending"] for each in kept) >= len(missed)
        assert {each["owner"] for each in kept} == {"n2"}
        with pytest.raises(
            kvclient.Timeout, match=r"no answer from n2; .* has undelivered hints: .* for n2"
        ):
            db.wait_converged(3.0)

        nodes.start("n2")
        assert command(nodes, "wait-converged", "--timeout", str(_REST_S)).startswith("converged")
        assert pending(db, "n2") == 0
        ledgers = [each for kept in db.hints().values() for each in kept or ()]
        assert sum(each.delivered for each in ledgers) >= len(missed)
        owned = {name: [key for key in writes if name in owners(db, key)] for name in nodes.ids}
    nodes.stop()
    for name, keys in owned.items():
        held = {key: writes[key] for key in keys}
        assert missing_on(nodes.store(name), held) == []


@pytest.mark.slow
def test_strict_keyspace_rejects_writes_that_a_sloppy_quorum_accepts(cluster: Cluster) -> None:
    nodes = cluster(5, settings=_STRICT)
    with nodes.client() as db:
        strict = db.keyspace("strict")
        refused = keys_of(db, "n1", "n2", count=10, keyspace="strict")
        taken = keys_of(db, "n1", "n2", count=10)
        nodes.kill("n1", "n2")
        until(lambda: are_alone(db, "n3", "n4", "n5"), what="noticing two deaths")
        with nodes.channel("n3") as channel:
            assert_refused(channel, refused)
        for key in taken:
            assert len(db.put(key, b"kept").acked_by) >= 2
        nodes.start("n1", "n2")
        db.wait_converged(_REST_S)
        assert strict.get_many(refused) == [None] * len(refused)
        assert db.get_many(taken) == [b"kept"] * len(taken)


@pytest.mark.slow
def test_hints_for_two_partitioned_replicas_survive_a_kill_of_the_fallbacks(tmp_path: Path) -> None:
    # Write 1,000 keys while two of their three replicas are cut off, then kill the fallbacks.
    with Kit(5, directory=tmp_path / "kit", settings=_STRICT) as kit, kit.client() as db:
        writes = {key: key for key in keys_of(db, "n1", "n2", count=1_000)}
        strict = keys_of(db, "n1", "n2", count=5, keyspace="strict")
        kit.partition([["n3", "n4", "n5"]])
        until(lambda: are_alone(db, "n3", "n4", "n5"), what="noticing the cut")
        acked = db.put_many(writes, timeout=_REST_S)
        assert all(len({*result.acked_by}) >= 2 for result in acked)
        with grpc.insecure_channel(kit.node("n3").address) as channel:
            assert_refused(channel, strict)
        kit.kill("n3", "n4", "n5")
        kit.heal()
        kit.start("n3", "n4", "n5")
        db.wait_converged(_REST_S)
        assert db.get_many(writes) == list(writes.values())
        assert pending(db, "n1") == pending(db, "n2") == 0


def assert_refused(channel: grpc.Channel, keys: Sequence[bytes]) -> None:
    """Assert that a single strict put of each key through one node fails as not applied.

    This uses a raw channel, because a client would retry until its deadline or slightly beyond.
    """
    for key in keys:
        request = kv_pb2.PutRequest(keyspace="strict", key=key, value=b"never")
        answer = call(channel, "KV/Put", request)
        assert isinstance(answer, Refusal)
        assert answer.code is grpc.StatusCode.UNAVAILABLE
        assert answer.failure is not None
        assert answer.failure.outcome == kv_pb2.NOT_APPLIED


@pytest.mark.slow
def test_acknowledged_hint_survives_a_power_cut_during_any_sync(cluster: Cluster) -> None:
    # The fallback loses power during its first, second, ... sync of hints: it is killed, and its
    # log is cut to the last completed sync. Finally the replica loses power during its first sync
    # of the delivered hints.
    nodes = cluster(4, program=program("doomed"), settings=_PATIENT)
    writes: dict[bytes, bytes] = {}
    with nodes.client() as db:
        absent = next(member.number for member in db.topology.members if member.id == "n1")
        mine = iter(keys_of(db, "n1", "n2", "n3", count=sum(map(_puts_until, _SYNCS))))
        nodes.kill("n1")
        until(lambda: are_alone(db, "n2", "n3", "n4"), what="noticing a death")
        for number in _SYNCS:
            batch = {key: b"of " + key for key in itertools.islice(mine, _puts_until(number))}
            doom(nodes, "n4", number)
            acked = asyncio.run(acked_until_dead(nodes, batch))
            # Every sync but the last held another writer's hint, or let a writer start its next
            # put.
            assert len(acked) >= number - _USERS
            lose_power(nodes, "n4")
            assert not_kept(nodes.store("n4"), absent, acked) == []
            writes |= acked
            nodes.start("n4")
            nodes.wait_linked()
        doom(nodes, "n1", 1)
        nodes.local.start(["n1"])
        until(lambda: "n1" not in nodes.local.running(), within_s=60.0, what="death on delivery")
        nodes.kill("n4")
        lose_power(nodes, "n1")
        lost = missing_on(nodes.store("n1"), writes)
        assert not_kept(nodes.store("n4"), absent, {key: writes[key] for key in lost}) == []
        nodes.start("n1", "n4")
        db.wait_converged(_REST_S)
        assert db.get_many(writes, timeout=_REST_S) == list(writes.values())


def _puts_until(sync: int) -> int:
    """Return the number of puts after which a node has certainly begun this sync.

    A writer's next put starts only after its previous one is synced.
    """
    return _USERS * (sync + 1)


def doom(nodes: Nodes, name: str, sync: int) -> None:
    """Make a node die during the given sync of data, counted from now."""
    trouble_of(nodes.node(name).folder).write_text(str(sync))


def lose_power(nodes: Nodes, name: str) -> None:
    """Remove a dead node's unsynced data, and disable its fault."""
    folder = nodes.node(name).folder
    cut_power(nodes.store(name), journal_of(folder))
    trouble_of(folder).unlink()


async def acked_until_dead(nodes: Nodes, batch: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Write with w = 3, so that the hint counts, until n4 dies. Return the acknowledged writes."""
    acked: dict[bytes, bytes] = {}
    left = iter(batch.items())

    async def put_in_turn(db: kvclient.AsyncClient) -> None:
        for key, value in left:
            await db.put(key, value, w=3)
            acked[key] = value

    async with kvclient.AsyncClient(nodes.seeds, timeout=_REST_S) as db:
        users = [asyncio.create_task(put_in_turn(db)) for _ in range(_USERS)]
        await asyncio.to_thread(until, lambda: "n4" not in nodes.local.running(), what="its death")
        for user in users:
            user.cancel()
        ends = await asyncio.gather(*users, return_exceptions=True)
    assert not [end for end in ends if isinstance(end, Exception)]
    return acked
