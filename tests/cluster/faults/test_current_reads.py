"""Reads see every acknowledged write, although some running nodes have missed it."""

import pytest

from tests.support.processes.nodes import NO_SUSPICION
from tests.support.scale import is_soak

pytestmark = pytest.mark.slow

SLOW_REPAIRS = NO_SUSPICION + "hint_rate = 5\nexchange_keys_per_s = 5\n"
"""The writes to a suspected replica would go to a fallback node, as if a third node had failed."""


@pytest.mark.long
def test_with_one_node_dead_every_write_is_on_two_replicas(cluster):
    nodes = cluster(5, settings=NO_SUSPICION)  # A suspicion would make a write weak.
    nodes.kill("n2")
    with nodes.client() as db:
        for key in (f"key:{number}" for number in range(300)):
            result = db.put(key, b"v")
            reports = db.get_record(key, explain=True).explain.replicas
            assert len({x.node for x in reports if x.is_primary} & {*result.acked_by}) >= 2
            assert not result.is_weak
    assert sum(nodes.metric(name, "weak_writes") for name in nodes.ids) == 0


@pytest.mark.parametrize("count", [5, pytest.param(4, marks=pytest.mark.long)])
def test_two_nodes_that_have_missed_writes_cause_no_stale_read_or_scan(cluster, count):
    nodes, size = cluster(count, settings=SLOW_REPAIRS), 16_000 if is_soak() else 1_200
    expected = {f"key:{number}": b"new" if number % 10 else None for number in range(size)}
    with nodes.client(timeout=120) as db:
        db.put_many(dict.fromkeys([*expected][::2], b"old"), w=3)
        nodes.kill("n1", "n2")
        results = db.put_many({key: value for key, value in expected.items() if value})
        db.delete_many([key for key, value in expected.items() if not value])
    assert any(result.is_weak for result in results)
    assert sum(nodes.metric(name, "weak_writes") for name in nodes.ids) > 0
    nodes.start("n1", "n2")
    nodes.wait_linked()
    with nodes.client("n1", timeout=120) as db:
        sample = [*expected][::3]  # The others are left for the scan, because a get repairs a key.
        assert db.get_many(sample) == [expected[key] for key in sample]
        assert db.count() == sum(map(bool, expected.values()))
        assert {value for _, value in db.items()} == {b"new"}
        assert db.convergence().pending_hints > 0
