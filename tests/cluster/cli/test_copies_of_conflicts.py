"""Backups and ranges agree with a get about keys that have an open conflict."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from tests.support.processes.commands import run
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(120, soak=900))]

NEVER_SETTLES = "[limits]\nsettle_after_ms = 3600000\n"


@pytest.mark.long
def test_an_older_sibling_that_won_by_votes_also_wins_after_a_restore(tmp_path):
    keys = [str(number) for number in range(scaled(12, soak=120))]

    def write_both(key):
        cluster.via("n1").put(key, b"pear", context=contexts[key])
        cluster.via("n3").put(key, b"plum", context=contexts[key], w=1)

    with Cluster(3, settings=NEVER_SETTLES) as cluster, cluster.client(timeout=30) as db:
        contexts = {key: db.put(key, b"apple", w=3).context for key in keys}
        cluster.isolate("n3")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(write_both, keys))
        # The restart keeps n3 from delivering its writes in time for a vote.
        cluster.kill("n3")
        cluster.heal()
        cluster.start("n3")
        db.wait_converged()
        cluster.kill("n3")
        run(cluster, "backup", tmp_path)
        for _ in range(2):
            run(cluster, "restore", tmp_path, "--keyspace", "default", "--into", "copy")
        for space in (db, db.keyspace("copy")):
            assert {space.get(key) for key in keys} == {b"pear"}
            assert {each.value for each in space.get_record("0").siblings} == {b"pear", b"plum"}


def test_an_entry_that_is_deleted_during_a_range_does_not_count_towards_the_limit():
    settings = '[keyspace.default]\nresolve = "siblings"\n'
    with Cluster(3, settings=settings, links=False) as cluster, cluster.client() as db:
        room = db.collection("room")
        room.put_many(dict.fromkeys("abc", b"pear"))
        db.start_session().collection("room").put("b", b"plum", context=b"", w=3)
        listing = room.range(limit=2)
        assert next(listing) == (b"a", b"pear")
        room.delete("b")
        assert [*listing] == [(b"c", b"pear")]
