"""The model-based test with fixed seeds. docs/internals/testing.md describes it."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from kvclient._api.tables.indexer import Indexer
from kvclient._api.tables.nominees import Nominees
from kvclient._api.tables.query import Query
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Layout
from tests.model.replay import parse_steps
from tests.model.runner import Runner
from tests.model.steps.base import STEP_TYPES
from tests.model.steps.caches import UseCache
from tests.model.steps.feeds import FollowFeeds
from tests.model.steps.keys import Put, PutMany
from tests.model.steps.tables import TableStep, UseTables
from tests.model.steps.typed import KEYS as TYPED_KEYS
from tests.model.tables import Tables
from tests.model.world import World
from tests.support.scale import is_soak, lasting

# The harness has its own time limits, which name what hangs. Shrinking a failure takes time too.
pytestmark = pytest.mark.timeout(3_600)

QUICK_SEED = 3
QUICK_COLLECTION = 3_000
FURTHER_SEEDS = (15, 48)


def check(runner, steps, folder, name):
    result = runner.run(steps, folder)
    if result.failure is not None:
        pytest.fail(f"{name}: {runner.report(result, folder)}", pytrace=False)
    assert result.notes["cold records"] > 0


def needs_anti_entropy(steps):
    """Return whether only anti-entropy can repair the large collection after the kill.

    That is so if every member is a replica: the killed node misses writes, and no hints are kept.
    """
    layout = Layout()
    for step in steps:
        if isinstance(step, PutMany) and step.count == QUICK_COLLECTION:
            return layout.keyspaces[step.keyspace].n == len(layout.members)
        step.update_layout(layout)
    return False


def test_the_quick_seed_uses_every_step_and_needs_anti_entropy():
    """A new kind of step changes every sequence. If this fails, choose another QUICK_SEED."""
    steps = Runner().steps_of(QUICK_SEED, collection_max=QUICK_COLLECTION)
    expected = {
        name
        for name, kind in STEP_TYPES.items()
        if not (kind.needs_users or kind.needs_regions or kind.needs_groups)
    }
    assert {type(step).__name__ for step in steps} == expected
    assert needs_anti_entropy(steps)


@pytest.mark.slow
def test_one_round_of_all_steps_agrees_with_the_model(tmp_path):
    runner = Runner(shrink_s=60)
    steps = runner.steps_of(QUICK_SEED, collection_max=QUICK_COLLECTION)
    for costly in (FollowFeeds(), UseCache()):  # The next test covers these.
        steps.remove(costly)
    # The tests of tables below cover these.
    steps = [step for step in steps if not isinstance(step, TableStep | UseTables)]
    check(runner, steps, tmp_path, f"seed {QUICK_SEED}")


@pytest.mark.slow
@pytest.mark.long
def test_feeds_and_eviction_agree_with_the_model_through_faults_and_a_join(tmp_path):
    steps = parse_steps(
        """
        FollowFeeds()
        UseCache()
        CreateKeyspace(keyspace='red', settings={'resolve': 'siblings'})
        PutMany(collection='large', count=200)
        Put(key='k0')
        Put(key='k1', ttl=4)
        Converge()
        Put(keyspace='red', key='k0', size=3000000)
        Conflict(keyspace='red', key='k1')
        PutIf(key='key:0')
        TypedAdd(key='typed:set0')
        Kill(node='n1')
        Delete(key='k0')
        Increment(key='count:0', by=7)
        Touch(key='count:0', ttl=4)
        Converge()
        PutMany(collection='large', first=150, count=100, tag=1)
        RedisFlush(keyspace='red')
        ChangeMembers(joining='n4')
        Put(keyspace='red', key='k2')
        Increment(key='count:1')
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1
    assert result.notes["feeds compared"] == 6
    assert result.notes["cached keys compared"] > 0
    assert result.notes["cached keys evicted"] > 0
    assert result.notes["cached hashes compared"] > 0
    assert result.notes["notifications compared"] > 0


@pytest.mark.slow
@pytest.mark.long
def test_groups_merge_and_split_under_faults_in_agreement_with_the_model(tmp_path):
    steps = parse_steps(
        """
        UseGroups()
        PutMany(count=300)
        Increment(key='count:0', by=7)
        ChangeMembers(leaving='n6')
        Kill(node='n2')
        PutMany(first=200, count=200, tag=1)
        Delete(key='k0')
        Converge()
        ChangeMembers(joining='n7')
        Kill(node='n4')
        PutMany(first=100, count=200, tag=2)
        Increment(key='count:0', by=2)
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1


@pytest.mark.slow
@pytest.mark.skipif(not is_soak(), reason="runs only in `python -m tests.soak model`")
def test_consecutive_seeds_agree_with_the_model(tmp_path, seed):
    """Two fixed seeds, then fresh seeds for half an hour, some with users, regions or groups."""
    runner = Runner(shrink_s=600)
    for fixed in FURTHER_SEEDS:
        steps = runner.steps_of(fixed, collection_max=QUICK_COLLECTION)
        check(runner, steps, tmp_path, f"seed {fixed}")
    deadline = time.monotonic() + lasting(0, soak_s=1_800)
    for number in itertools.count(seed):
        steps = runner.steps_of(
            number, rounds=2, users=number % 2 == 1, regions=number % 4 == 0, groups=number % 3 == 0
        )
        check(runner, steps, tmp_path, f"seed {number}")
        if time.monotonic() >= deadline:
            break


@pytest.mark.slow
@pytest.mark.long
def test_a_lost_write_is_found_and_shrunk_to_a_file_that_repeats_it(tmp_path, monkeypatch):
    def lose_k1(self, world):
        real_run(self, world)
        if self.key == "k1":
            world.admin.delete("k1")

    real_run, runner = Put.run, Runner(shrink_s=3_600)
    monkeypatch.setattr(Put, "run", lose_k1)
    steps = parse_steps("Put(key='k0')\nPut(key='k1')\nGet(key='k0')\nGet(key='k1')\nPut(key='k2')")
    report = runner.report(runner.run(steps, tmp_path), tmp_path)
    assert report.startswith("Step 4 failed with wrong value: key b'k1'")
    short = parse_steps((tmp_path / "short.steps").read_text())
    assert short[0] == Put(key="k1")
    assert len(short) <= 2
    assert runner.run(short, tmp_path / "again").failure.kind == "wrong value"


@pytest.mark.slow
@pytest.mark.long
def test_conditional_calls_agree_with_the_model_through_faults_a_restore_and_rights(tmp_path):
    steps = parse_steps(
        """
        CreateKeyspace(keyspace='red', settings={'ttl': 3600, 'resolve': 'siblings'})
        PutIf(keyspace='red', key='key:0', size=3000000)
        PutIf(keyspace='red', key='e1', collection='key:queue')
        NextNumber(keyspace='red')
        Lock(keyspace='red', client='async', keeps=True)
        SetRights(user='ada', rights=[['read', 'red', ''], ['write', 'red', 'key:s']])
        ConditionalAsUser(client='ada', keyspace='red', key='key:0')
        ConditionalAsUser(client='ada', keyspace='red', key='key:0', action='delete_if')
        ConditionalAsUser(client='ada', keyspace='red', key='key:lock', action='lock')
        ConditionalAsUser(client='ada', keyspace='red', key='key:sequence', action='next_number')
        Backup(keyspace='red')
        FinishCommand()
        Kill(node='n1')
        PutIf(keyspace='red', key='key:0', condition='version', tag=1)
        ClaimEntry(keyspace='red')
        Kill(node='n2')
        NextNumber(keyspace='red')
        Converge()
        DropKeyspace(keyspace='red')
        Restore(keyspace='red', into='red')
        FinishCommand()
        Converge()
        NextNumber(keyspace='red')
        Lock(keyspace='red')
        DeleteIf(keyspace='red', key='key:0', condition='equals')
        ClaimEntry(keyspace='red')
        ClaimEntry(keyspace='red')
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1
    assert result.notes["denied as expected"] == 2
    assert result.notes["conditions held"] + result.notes["conditions failed"] == 4


@pytest.mark.slow
def test_rights_that_change_while_a_node_is_down_agree_with_the_model(tmp_path):
    steps = parse_steps(
        "SetRights(user='ada', rights=[['read', '', ''], ['write', 'default', 'k1']])\n"
        "AsUser(client='ada', key='k1', action='put', size=600000)\n"
        "AsUser(client='ada', key='k2', action='put')\n"
        "Kill(node='n3')\n"
        "SetRights(user='ada', rights=[['read', 'default', 'k1']])\n"
        "Revive(node='n3')\n"
        "AsUser(client='ada', key='k1', action='delete')\n"
        "AsUser(client='ada', key='k1')"
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert result.notes["denied as expected"] == 2


@pytest.mark.slow
@pytest.mark.long
def test_redis_commands_agree_with_the_model_over_tls_and_across_a_missed_flush(tmp_path):
    steps = parse_steps(
        """
        Put(key='k1', size=3000000, tag=1)
        RedisGet(key='k1')
        CreateKeyspace(keyspace='red', settings={'ttl': 3600, 'resolve': 'siblings'})
        RedisSet(keyspace='red', key='k1', via=1)
        RedisGet(keyspace='red', key='k1', command='PTTL')
        RedisExpire(keyspace='red', key='k1', ttl=7200)
        GetTtl(keyspace='red', key='k1')
        RedisSetIf(keyspace='red', key='key:0')
        RedisSetIf(keyspace='red', key='key:0')
        RedisIncrement(keyspace='red', key='count:0', by=7)
        Increment(keyspace='red', key='count:0')
        RedisScan(keyspace='red')
        SetRights(user='ada', rights=[['read', 'red', '']])
        Kill(node='n1')
        RedisGetMany(keyspace='red', count=5)
        RedisDelete(keyspace='red', key='k1')
        RedisFlush(keyspace='red')
        Revive(node='n1')
        RedisGet(keyspace='red', key='count:0')
        RedisScan(keyspace='red', command='DBSIZE')
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1


@pytest.mark.slow
@pytest.mark.long
def test_typed_keys_agree_with_the_model_through_a_kill_an_export_and_a_restore(tmp_path):
    adds = "\n".join(f"TypedAdd(keyspace='red', key={key!r}, count=300)" for key in TYPED_KEYS)
    steps = parse_steps(
        f"""
        CreateKeyspace(keyspace='red', settings={{'ttl': 3600, 'resolve': 'siblings'}})
        {adds}
        PutMany(keyspace='red', count=100)
        ConcurrentAdds(keyspace='red', key='typed:set0', first=290, count=20)
        Kill(node='n1')
        ConcurrentRemovals(keyspace='red', key='typed:hash0', first=100, count=20)
        TypedIncrement(keyspace='red', by=7)
        TypedRemove(keyspace='red', key='typed:list0', count=4)
        TypedRemove(keyspace='red', key='typed:zset0', count=40)
        TypedDelete(keyspace='red', key='typed:set0', expires=True)
        List(keyspace='red', method='keys')
        Backup(keyspace='red')
        FinishCommand()
        Export(keyspace='red', file='typed.csv')
        FinishCommand()
        Import(file='typed.csv')
        FinishCommand()
        Converge()
        DropKeyspace(keyspace='red')
        Restore(keyspace='red', into='red')
        FinishCommand()
        TypedAdd(keyspace='red', key='typed:set0')
        TypedRemove(keyspace='red', key='typed:list0')
        TypedDelete(keyspace='red', key='typed:hash0')
        TypedDelete(keyspace='red', key='typed:zset0', expires=True)
        DeleteMany(keyspace='red', count=60)
        PutMany(keyspace='red', count=20, tag=7)
        RestoreMissing(keyspace='red', dry_run=True)
        RestoreMissing(keyspace='red')
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1
    assert result.notes["typed keys compared"] > 20


@pytest.mark.slow
def test_transactions_and_scripts_agree_with_the_model_while_a_node_is_down(tmp_path):
    steps = parse_steps(
        """
        Transaction()
        Script(via=1, by=7)
        TypedAdd(key='typed:list0', count=300)
        Increment(key='count:0', by=2)
        Transaction(via=2, by=-3)
        Kill(node='n1')
        Script()
        Transaction(via=1, key='count:1')
        TypedRemove(key='typed:list0', count=4)
        Converge()
        Script(by=7)
        GetTtl(key='count:0')
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert result.notes["runs acknowledged"] == 6
    assert result.notes["typed keys compared"] >= 18


# ---- tables and pages ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.long
def test_tables_and_pages_agree_with_the_model_while_a_node_is_down(tmp_path):
    steps = parse_steps(
        """
        UseTables()
        TableWrite(method='put_many', ids=['r0', 'r1', 'r2', 'r3'], tags='xy', at=0, owner='ann')
        TableWrite(client='async', ids=['r4'], tags='x', ttl=1)
        TableCrash(tags='z', at=2, requests=3)
        TableRace(writers=3, seed=1)
        PutMany(count=20)
        PutMany(collection='room', count=20)
        Kill(node='n1')
        TableWrite(client='b', method='modify', ids=['r1'], tags='xz', at=1, owner='ben', ttl=3600)
        TableWrite(method='modify', ids=['r1'], tags='xz', at=1, owner='ben')
        TableCrash(ids=['r2'], tags='xz', at=0, requests=5)
        TableCrash(method='put_many', ids=['r0', 'r3'], tags='xyz', at=1, requests=11)
        TableFind(client='async', value='x')
        TableFind(client='async', value='x', reverse=True, size=1)
        TableAddIndex()
        TableWrite(ids=['r3'], tags='y', at=3, owner='ben')
        TableFind(client='b', index='owner', value='ben', size=1)
        TableRace(seed=2)
        TableBypass(tags='xy', at=1, owner='ann')
        TableBypass(client='async', id='r1', tags='z', owner='ann')
        TableImport(ids=['r0', 'r2', 'r4'], tags='yz', at=2, owner='ben')
        TableFind(client='new', value='y', start=1, end=3, size=2)
        ListPages(method='items', size=7)
        RangePages(client='async', collection='room', reverse=True, size=5)
        Converge()
        TableWrite(method='delete', ids=['r1'])
        TableWrite(client='async', method='delete_many', ids=['r0', 'r1', 'r2'])
        """
    )
    result = Runner().run(steps, tmp_path)
    assert result.failure is None
    assert len(result.steps) == len(steps) + 1
    assert result.notes["table writes crashed"] > 0
    assert result.notes["table builds"] == 3
    assert result.notes["table rows compared"] > 50
    assert result.notes["pages compared"] == 7


def remove_old_entries_before_the_commit(monkeypatch):
    def stage(self, attempts, until):
        real(self, attempts, until)
        old = [entry for each in attempts for entry in each.plan.replaced()]
        self.store.run(self.store.deletes(old), until)

    real = Indexer.stage
    monkeypatch.setattr(Indexer, "stage", stage)


def trust_every_entry(monkeypatch):
    def note(self, record_id, *read):
        real(self, record_id, *read)
        self.records[record_id].slots.update(each.slot for each in self._entries[record_id])

    real = Nominees._note
    monkeypatch.setattr(Nominees, "_note", note)


def return_a_record_for_each_entry(monkeypatch):
    def read(self, until):
        counts.update({slot.key: count for slot, count in self._counts.items()})
        real_read(self, until)

    def matches(self, *arguments):
        counts.clear()
        return [each for each in real_matches(self, *arguments) for _ in range(counts[each.place])]

    counts, real_read, real_matches = Counter(), Nominees.read, Query._matches
    monkeypatch.setattr(Nominees, "read", read)
    monkeypatch.setattr(Query, "_matches", matches)


PLANTED_MISTAKES = {
    remove_old_entries_before_the_commit: "missing record",
    trust_every_entry: "wrong match",
    return_a_record_for_each_entry: "repeated record",
}


@pytest.mark.slow
def test_a_planted_mistake_against_each_promise_of_a_table_is_found(tmp_path):
    """Each mistake shows only after a crash, so the steps crash a write at each of its requests."""
    steps = parse_steps(
        "".join(
            f"TableWrite(tags='x', at=1)\n"
            f"TableCrash(tags='y', at=1, requests={requests})\n"
            f"TableWrite(ids=['r{requests}'], method='delete')\n"
            f"TableCrash(ids=['r{requests}'], tags='z', requests={requests})\n"
            f"TableWrite(ids=['r{requests}'], tags='z')\n"
            f"TableFind(value='z', size=100)\n"
            for requests in range(3, 8)
        )
    )

    def run(table):
        world.tables = Tables(world, table)
        for step in steps:
            step.run(world)

    with ExitStack() as stack:
        world = World(stack, tmp_path, Layout(), None)
        UseTables().run(world)
        run("correct")
        for plant, kind in PLANTED_MISTAKES.items():
            with pytest.MonkeyPatch.context() as monkeypatch:
                plant(monkeypatch)
                with pytest.raises(Failure, match=f"^{kind}: "):
                    run(plant.__name__)
