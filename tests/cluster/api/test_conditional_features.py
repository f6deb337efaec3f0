"""Conditional calls together with TTLs, large values and keyspace settings, on real nodes."""

from __future__ import annotations

import pytest

import kvclient
from tests.support.processes.nodes import (
    PATIENT_CLIENT,
    until,
    wait_for_topology,
)

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture
def db(trio):
    with kvclient.Client(trio.seeds, timeout=60, bounds=PATIENT_CLIENT) as client:
        yield client


def created(db, name, **settings):
    db.create_keyspace(name, **settings)
    wait_for_topology(db)
    return db.keyspace(name)


def test_expired_value_counts_as_absent_and_its_successor_has_a_higher_version(db):
    expired = db.put_if("lease", b"old", absent=True, ttl=0.05)
    until(lambda: db.get_latest("lease") is None, what="the expiry")
    with pytest.raises(kvclient.ConditionFailed) as failed:
        db.put_if("lease", b"renewed", version=expired)
    assert (failed.value.version, failed.value.value) == (0, None)
    assert db.put_if("lease", b"new", absent=True) > expired
    assert db.get_latest("lease").expires_ms == 0


def test_default_ttl_of_a_keyspace_applies_to_put_if_but_not_to_a_sequence(db):
    keys = created(db, "expiring", ttl=3_600)
    keys.put_if("value", b"v", absent=True)
    assert keys.next_number("sequence") == 1
    assert keys.get_latest("value").expires_ms
    assert not keys.get_latest("sequence").expires_ms


def test_value_of_one_mebibyte_can_be_written_compared_and_replaced(db, rng):
    first, second = rng.randbytes(MIB), rng.randbytes(MIB)
    version = db.put_if("large", first, absent=True)
    assert db.get("large") == db.get_latest("large").value == first
    with pytest.raises(kvclient.ConditionFailed) as failed:
        db.put_if("large", second, absent=True)
    assert failed.value.version == version
    assert failed.value.value in (first, None)
    db.put_if("large", second, version=version)
    with pytest.raises(kvclient.InvalidRequest):
        db.put_if("large", second + b"!", present=True)
    db.put_if("large", first, equals=second)
    db.delete_if("large", equals=first)
    assert db.get_latest("large") is None


def test_recreated_keyspace_has_none_of_the_old_values_numbers_or_locks(db):
    keys = created(db, "recreated")
    old = keys.put_if("name", b"ada", absent=True)
    assert [keys.next_number("sequence") for _ in range(3)] == [1, 2, 3]
    lease = keys.lock("lock", ttl=3_600).acquire()
    db.drop_keyspace("recreated")
    wait_for_topology(db)
    with pytest.raises(kvclient.UnknownKeyspace):
        keys.next_number("sequence")
    keys = created(db, "recreated")
    assert keys.get_latest("name") is None
    with pytest.raises(kvclient.ConditionFailed):
        keys.put_if("name", b"bob", version=old)
    assert keys.next_number("sequence") == 1
    with keys.lock("lock", ttl=3_600, wait=0), pytest.raises(kvclient.LockLost):
        lease.release()


def test_conditional_writes_in_a_periodic_keyspace_survive_killing_all_nodes(trio, db):
    keys = created(db, "periodic", durability="periodic", w=1, r=1)
    version = keys.put_if("name", b"ada", absent=True)
    numbers = [keys.next_number("sequence") for _ in range(20)]
    trio.kill()
    trio.start()
    trio.wait_linked()
    db.wait_converged(120)
    assert keys.get_latest("name")[:2] == (b"ada", version)
    assert [*numbers, keys.next_number("sequence")] == list(range(1, 22))
