"""Increments by floats lose nothing on real nodes, whichever client sends them."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis

import kvclient
from kvclient.testing import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def five():
    with Cluster(5) as started:
        yield started


@pytest.fixture
def kit(five):
    yield five
    five.reset()


def client_of(kit, *nodes):
    (route := kit.route(f"to-{nodes[0]}")).reach(*nodes)
    return kvclient.Client(route.url, timeout=30)


def test_increments_of_both_sides_of_a_network_partition_add_up(kit):
    sides = ("n1", "n2"), ("n3", "n4", "n5")
    keys = (f"till:{number}" for number in range(100))
    key = next(x for x in keys if len({*sides[0]} & {*kit.replicas_of(x)}) == 1)
    with kit.client(timeout=30) as db:
        db.hash(key).update({"whole": b"10", "parts": b"10"})
        db.wait_converged()
    kit.partition(list(sides))
    for nodes, amounts in zip(sides[::-1], [(0.5, 0.5, 0.5), (3, 0.25, 3)], strict=True):
        with client_of(kit, *nodes) as db:
            for field, by in zip(("whole", "parts", "new"), amounts, strict=True):
                db.hash(key).incr(field, by)
    kit.heal()
    with kit.client(timeout=30) as db:
        db.wait_converged()
        assert dict(db.hash(key).items()) == {b"whole": b"13.5", b"parts": b"10.75", b"new": b"3.5"}


@pytest.mark.long
def test_concurrent_increments_through_different_nodes_count_once_although_one_is_killed(kit):
    def add(db):
        for step in range(40):
            if step == 20 and db is clients[0]:
                kit.kill(first)
            db.hash("till").incr("sum", 0.125)
            db.sorted_set("scores").incr("sum", 0.125)

    first, *others = kit.replicas_of("till")
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        clients = [client_of(kit, each) for each in others] + [kit.client(timeout=30)]
        list(pool.map(add, map(stack.enter_context, clients)))
        assert (clients[0].hash("till")["sum"], clients[0].sorted_set("scores")["sum"]) == (
            b"15",
            15,
        )


@pytest.mark.long
def test_concurrent_increments_of_redis_clients_on_different_nodes_add_up(kit):
    def add(address):
        with redis.Redis.from_url(f"redis://{address}") as connection:
            for _ in range(20):
                connection.hincrbyfloat("till", "sum", 0.125)
                connection.incrbyfloat("plain", 0.125)
                connection.zincrby("scores", 0.125, "sum")

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(add, kit.seeds.split(",")))
    with kit.client(timeout=30) as db:
        sums = db.hash("till")["sum"], db.get("plain"), db.sorted_set("scores")["sum"]
        assert sums == (b"12.5", b"12.5", 12.5)


def test_a_float_is_added_to_a_number_that_no_counter_can_hold(kit):
    with kit.client(timeout=30) as db:
        db.hash("till").update({"exponent": b"5.0e3", "text": b"five"})
        assert [db.hash("till").incr("exponent", 0.5) for _ in range(2)] == [5000.5, 5001]
        assert db.hash("till").incr("large", 1e30) == 1e30
        with pytest.raises(kvclient.InvalidRequest, match="not a float"):
            db.hash("till").incr("text", 0.5)


def test_an_int_can_be_added_to_a_field_with_a_fraction_but_not_to_text(trio):
    with trio.client() as db:
        fields = db.hash("mixed")
        fields["text"] = b"a.b"
        assert [fields.incr("n", by) for by in (0.5, 3, 0.5, 1)] == [0.5, 3.5, 4.0, 5]
        with pytest.raises(kvclient.InvalidRequest):
            fields.incr("text", 3)
