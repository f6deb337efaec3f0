"""Records at their limits of siblings, writers and actors survive the loss of a node."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import pytest

import kvclient
from kvclient._routing import increments
from kvclient._transport import unary
from kvnode.core import constants
from kvnode.core.base.batch import Family
from kvnode.core.jobs.conflicts import settler
from kvnode.core.jobs.reaping import cleanup
from kvnode.core.keys import encode_key
from kvnode.core.settings import Limits
from kvnode.core.versions import duplicates, record
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.types.counter import COUNTER
from kvproto import kv_pb2
from kvproto.policy.counter_writers import first_writer_id
from tests.support.processes.nodes import until
from tests.support.processes.outages import BRISK, CONVERGE_S, VICTIM, Recovery, Rig, rig_for
from tests.support.processes.raw_puts import count_briefly, send_puts
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

LIMITS = Limits()
EACH_RECOVERY = pytest.mark.parametrize("recovery", Recovery, ids=lambda recovery: recovery.value)
KEPT = '[keyspace.kept]\nresolve = "siblings"\n'
PROMPT_CLEANUP = {"max_skew_ms": 1_000, "cleanup_grace_ms": 0}
HOUR_MS = 3_600_000


def stored_record(rig: Rig, node: str, name: bytes) -> Record:
    key = encode_key("default", name)
    return record.decode(key, dict(rig.stored(node, Family.RECORDS))[key])


def put_siblings(rig: Rig, key: bytes, values: list[bytes], keyspace: str = "default") -> None:
    """Write values with an empty context, so that none of them supersedes another."""
    for value in values:
        rig.db.keyspace(keyspace).put(key, value, context=b"")


def logged_losers(rig: Rig) -> dict[bytes, set[bytes | None]]:
    losers: dict[bytes, set[bytes | None]] = {}
    for conflict in rig.db.conflicts(state="settled"):
        losers.setdefault(conflict.key, set()).update(each.value for each in conflict.siblings)
    return losers


@pytest.mark.long
@EACH_RECOVERY
def test_records_with_the_most_siblings_reach_a_restarted_node(
    tmp_path: Path, recovery: Recovery
) -> None:
    record_bytes = scaled(constants.RECORD_BYTES_MAX // 8, soak=constants.RECORD_BYTES_MAX)
    kept_bytes = scaled(constants.SIBLINGS_KEPT_BYTES // 8, soak=constants.SIBLINGS_KEPT_BYTES)
    lowered = {
        "kvnode.core.constants.RECORD_BYTES_MAX": record_bytes,
        "kvnode.core.constants.SIBLINGS_KEPT_BYTES": kept_bytes,
    }
    value_bytes = record_bytes // 4
    limits = BRISK | {"value_bytes": value_bytes, "settle_after_ms": HOUR_MS}
    many = [b"sibling %d" % number for number in range(constants.SIBLINGS_MAX)]
    huge = [bytes([number]) * value_bytes for number in range(4)]
    rewrites = 3 * (
        constants.WRITER_DOTS_MAX + 2
    )  # The limit applies to each of three coordinators.
    few = many[: constants.SIBLINGS_KEPT + 3]
    heavy = huge[: kept_bytes // value_bytes + 1]
    with rig_for(tmp_path, recovery, limits=limits, keyspaces=KEPT, lowered=lowered) as rig:
        kept = rig.db.keyspace("kept")
        by_count, by_bytes, chained = rig.names("full ", 3, "kept")
        crowded, weighty = rig.names("crowded ", 2)
        put_siblings(rig, by_count, many[:3], "kept")
        put_siblings(rig, crowded, few[:3])
        with rig.outage():
            # Where clients merge siblings, a full record refuses one more.
            put_siblings(rig, by_count, many[3:], "kept")
            put_siblings(rig, by_bytes, huge, "kept")
            for key in (by_count, by_bytes):
                with pytest.raises(kvclient.KVError) as refused:
                    kept.put(key, b"one too many", context=b"")
                assert refused.value.outcome == "not applied"
            # Where the store decides, the oldest siblings move to the conflict log.
            put_siblings(rig, crowded, few[3:])
            put_siblings(rig, weighty, heavy)
            # A writer repeatedly replaces its own value while another sibling exists.
            put_siblings(rig, chained, [b"other"], "kept")
            contexts = [b""]
            for number in range(rewrites):
                contexts.append(kept.put(chained, b"%d" % number, context=contexts[-1]).context)
            lengths = [len(context) for context in contexts[1:]]
            assert any(after <= before for before, after in itertools.pairwise(lengths))
        rig.check_recovered_by_its_mechanism(5)
        rig.expect(chained, b"other", b"%d" % (rewrites - 1), keyspace="kept")
        rig.expect(by_count, *many, keyspace="kept")
        rig.expect(by_bytes, *huge, keyspace="kept")
        rig.expect(crowded, *few[3:])
        rig.expect(weighty, *heavy[1:])
        assert logged_losers(rig)[crowded] == set(few[:3])
        with pytest.raises(kvclient.MultipleValues) as several:
            kept.get(by_bytes, r=3)
        assert sorted(several.value.values) == huge
        assert record_bytes > LIMITS.explain_bytes
        assert rig.db.get(weighty, r=3) == heavy[-1]
        rig.stop_and_check_replicas()


def test_replicas_whose_siblings_exceed_the_limit_together_converge_once_a_client_merges(
    tmp_path: Path,
) -> None:
    half = constants.SIBLINGS_MAX // 2 + 1
    values = [b"sibling %03d" % number for number in range(2 * half)]
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, keyspaces=KEPT) as rig:
        rig.allowed_errors += ("refused a record from another node",)
        kept = rig.db.keyspace("kept")
        rig.cluster.kill("n1", "n2")
        for value in values[:half]:
            kept.put(b"key", value, context=b"", w=1)
        rig.cluster.kill(VICTIM)
        rig.cluster.start("n1", "n2")
        put_siblings(rig, b"key", values[half:], "kept")
        rig.cluster.start(VICTIM)
        rig.cluster.wait_linked()

        # No replica can store the union, but a read of all replicas returns it.
        rig.wait_total("alarms", 1)
        assert not rig.db.convergence().is_reached
        with pytest.raises(kvclient.MultipleValues) as several:
            kept.get(b"key", r=3)
        assert sorted(several.value.values) == values
        kept.put(b"key", b"merged", context=several.value.context)
        rig.expect(b"key", b"merged", keyspace="kept")
        rig.stop_and_check_replicas()


def increment(rig: Rig, node: str, key: bytes, writers: list[int], *, number: int = 1) -> int:
    """Set each writer's total to `number`, through one node. Return how many were refused."""
    ids = [writer.to_bytes(8) + number.to_bytes(8) for writer in writers]
    failures = send_puts(
        rig, node, [key] * len(ids), b"%d" % number, flag=kv_pb2.PUT_INCREMENT, write_ids=ids
    )
    assert all("writers" in str(failure) for failure in failures), failures
    return len(failures)


@pytest.mark.long
@EACH_RECOVERY
def test_a_counter_with_the_most_writers_reaches_a_restarted_node_and_is_folded(
    tmp_path: Path, recovery: Recovery
) -> None:
    most = 100
    lowered = {"kvnode.core.constants.COUNTER_WRITERS_MAX": most}
    first = first_writer_id(int(1000 * time.time()) + HOUR_MS)
    *writers, late = range(first, first + most + 1)
    with rig_for(tmp_path, recovery, lowered=lowered, limits=BRISK | PROMPT_CLEANUP) as rig:
        full, folded = rig.names("visits ", 2)
        survivor = next(node for node in rig.replicas(full) if node != VICTIM)
        with rig.outage():
            assert increment(rig, survivor, full, writers) == 0
            assert increment(rig, survivor, full, [late]) == 1
        rig.check_recovered_by_its_mechanism(1)
        rig.expect(full, b"%d" % most)

        # All replicas are up, so the cleanup job folds the ended writers and makes room.
        rig.cluster.wait_linked()
        count_briefly(rig, VICTIM, [folded] * most)
        until(lambda: increment(rig, VICTIM, folded, [late]) == 0, what="folding the writers")
        rig.expect(folded, b"%d" % (most + 1))
        rig.stop_and_check_replicas()
        totals = COUNTER.state_of(stored_record(rig, VICTIM, folded).versions).totals
        assert totals.folded >= constants.COUNTER_WRITERS_KEPT


@pytest.mark.long
def test_expired_and_deleted_counters_leave_no_record_and_their_keys_can_be_locked(
    tmp_path: Path,
) -> None:
    lowered = {"kvnode.core.constants.CRDT_TOMBSTONE_MS": 0}
    limits = BRISK | PROMPT_CLEANUP
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, lowered=lowered, limits=limits) as rig:
        keys = rig.names_in_one_partition("calls ", 2 * cleanup._BATCH + 1)
        count_briefly(rig, VICTIM, keys)
        with rig.outage():
            for key in keys[::2]:
                rig.db.delete(key)
            for key in keys[1::2]:
                rig.db.touch(key, ttl=1)
        rig.wait_total("counter_folds", len(keys))
        until(
            lambda: rig.total("records") == 0,
            within_s=CONVERGE_S,
            what="purging the counters",
        )
        assert rig.total("counters_reaped") >= len(keys)
        assert rig.db.incr(keys[0]) == 1
        rig.db.put_if(keys[1], b"mine", absent=True)
        rig.expect(keys[0], b"1")
        rig.expect(keys[1], b"mine")
        rig.stop_and_check_replicas()
        assert all(len([*rig.stored(node, Family.RECORDS)]) == 2 for node in rig.cluster.ids)


@pytest.mark.long
def test_a_key_written_by_more_actors_and_clients_than_it_remembers_stays_right(
    tmp_path: Path,
) -> None:
    actors = 3
    lowered = {"kvnode.core.constants.CONTEXT_ENTRIES_MAX": actors}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, lowered=lowered) as rig:

        def put_through_each_node(value: bytes) -> None:
            """Each run of a node is an actor, and each frame here comes from a new client."""
            for node in rig.cluster.running:
                assert send_puts(rig, node, [b"key"], value + node.encode()) == []
                rig.expect(b"key", value + node.encode())

        put_through_each_node(b"first ")
        for turn in range(2):
            with rig.outage():
                put_through_each_node(b"during %d " % turn)
            rig.cluster.wait_linked()
            put_through_each_node(b"after %d " % turn)
        rig.stop_and_check_replicas()
        stored = stored_record(rig, VICTIM, b"key")
        assert len(stored.context.vector) + len(stored.context.dots) == actors
        [version] = stored.versions
        assert len(version.extension) // constants.WRITE_ID_BYTES == duplicates.CLIENTS_MAX


@pytest.mark.long
def test_more_conflicts_than_a_node_watches_are_settled_listed_and_handed_over(
    tmp_path: Path,
) -> None:
    watched = 2 * settler._SLICE
    count = max(unary.CONFLICTS_A_PAGE, 2 * watched, constants.LOG_HANDOFF_ENTRIES) + 20
    lowered = {
        "kvnode.core.constants.SETTLING_KEYS_MAX": watched,
        "kvnode.core.constants.LOGGED_NAMES_MAX": watched,
    }
    limits = BRISK | {"settle_after_ms": 300}
    with rig_for(tmp_path, Recovery.HINTS, limits=limits, lowered=lowered) as rig:
        keys = rig.names_in_one_partition("torn ", count)
        with rig.outage():
            survivor = next(node for node in rig.replicas(keys[0]) if node != VICTIM)
            for value in (b"loser", b"winner"):
                assert send_puts(rig, survivor, keys, value, flag=kv_pb2.PUT_EXPLICIT) == []
            for key in keys:
                rig.expect(key, b"winner")
            assert len(rig.db.conflicts(state="open")) == count
        rig.wait_total("conflicts_settled", count)
        until(lambda: rig.total("conflicts_open") == 0, what="settling at every replica")
        assert logged_losers(rig) == {key: {b"loser"} for key in keys}

        # The node that was restarted leaves, and hands its conflict log over.
        [heir] = set(rig.cluster.ids) - set(rig.replicas(keys[0]))
        assert rig.metric(VICTIM, "conflict_log_entries") == count
        rig.cluster.change(f"remove {VICTIM}")
        until(lambda: len(rig.db.convergence().epochs) == 0, what="the client seeing the change")
        assert rig.metric(heir, "conflict_log_entries") == count
        assert logged_losers(rig) == {key: {b"loser"} for key in keys}
        rig.stop_and_check_replicas()


@pytest.mark.long
def test_a_restarted_node_catches_up_after_the_bookkeeping_of_the_others_overflowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remembered = 2
    monkeypatch.setattr(increments, "COUNTERS_MAX", remembered)
    lowered = {
        "kvnode.core.constants.DROPPED_MAX": remembered,
        "kvnode.core.constants.CHANGES_KNOWN": remembered,
    }
    limits = BRISK | {"conflict_log_bytes": 1_000}
    keyspaces = [f"doomed{number}" for number in range(remembered + 2)]
    counters = [b"counter %d" % number for number in range(remembered + 2)]
    siblings = [bytes([number]) * 1_000 for number in range(constants.SIBLINGS_KEPT + 2)]
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, limits=limits, lowered=lowered) as rig:
        for name in keyspaces:
            # The first keyspace has no other replica from which the victim could learn of its end.
            n = 1 if name == keyspaces[0] else 3
            rig.db.create_keyspace(name, n=n, r=n, w=n)
            rig.db.keyspace(name).put(rig.names("key ", 1, name)[0], b"value")
        for key in counters:
            rig.db.incr(key)
        with rig.outage():
            # The topology that the victim receives no longer names the first of these keyspaces.
            for name in keyspaces:
                rig.db.drop_keyspace(name)
            for key in counters:
                assert rig.db.incr(key) == 2
                rig.expect(key, b"2")
            # No loser fits into the conflict log, so all siblings stay.
            put_siblings(rig, b"torn", siblings)
            rig.expect(b"torn", *siblings)
        until(lambda: rig.total("records") == 3 * len(rig.expected), what="cleanup")
        rig.stop_and_check_replicas()
        assert (
            len(COUNTER.state_of(stored_record(rig, VICTIM, counters[0]).versions).totals.of) == 2
        )
