"""Everyday Redis patterns give Redis's results with six concurrent clients on three nodes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.support.clients.resp import RespClient
from tests.support.tiers import long_except

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

_DRAIN = "local all = redis.call('lrange', KEYS[1], 0, -1) redis.call('del', KEYS[1]) return all"


@pytest.fixture
def clients(trio):
    with ExitStack() as stack:
        yield [stack.enter_context(RespClient(each)) for each in list(trio.local.addresses) * 2]


@pytest.fixture
def threads(clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        yield pool


def by_script(client, key):
    return client("EVAL", _DRAIN, 1, key)


def by_transaction(client, key):
    return client.pipeline(["MULTI", f"LRANGE {key} 0 -1", f"DEL {key}", "EXEC"])[-1][0]


@pytest.mark.parametrize("drain", long_except([by_script, by_transaction], by_transaction))
def test_reading_and_deleting_a_list_takes_each_pushed_item_once(clients, threads, drain):
    key, items = drain.__name__, [b"%03d" % each for each in range(150)]

    def produce(number):
        for item in items[number::3]:
            assert clients[number]("RPUSH", key, item) > 0

    def consume(client):
        taken = []
        while not all(each.done() for each in producers):
            taken += drain(client, key)
        return taken + drain(client, key)

    producers = [threads.submit(produce, number) for number in range(3)]
    taken = [item for each in threads.map(consume, clients[3:]) for item in each]
    for each in producers:
        each.result()
    assert sorted(taken) == items


@pytest.mark.parametrize(
    ("offer", "claim"),
    long_except(
        [
            ("SREM seen {}", "SADD seen {}"),
            ("ZADD jobs 1 {}", "ZREM jobs {}"),
            ("SET token:{} 1", "DEL token:{}"),
        ],
        ("ZADD jobs 1 {}", "ZREM jobs {}"),
    ),
)
def test_exactly_one_client_wins_a_claim(clients, threads, offer, claim):
    for number in range(40):
        clients[number % 3](offer.format(number))
        claims = [threads.submit(client, claim.format(number)) for client in clients]
        assert sorted(each.result() for each in claims) == [0, 0, 0, 0, 0, 1]


@pytest.mark.long
def test_an_increment_keeps_the_ttl_that_another_client_sets_at_the_same_time(clients, threads):
    for number in range(200):
        key, (first, second, third) = f"window:{number}", clients[number % 3 :][:3]
        assert third("SET", key, 0) == b"OK"
        both = [threads.submit(first, "INCR", key), threads.submit(second, "EXPIRE", key, 3_600)]
        assert [each.result() for each in both] == [1, 1]
        assert third("GET", key) == b"1"
        assert third("TTL", key) > 0


@pytest.mark.parametrize("is_queued", [False, True])
def test_copies_between_two_databases_have_one_winner(clients, threads, is_queued):
    def copy(client, command):
        return client.pipeline(["MULTI", command, "EXEC"])[-1][0] if is_queued else client(command)

    for number, client in enumerate(clients):
        assert client.pipeline(["SELECT 1", f"SELECT {number % 2}"]) == [b"OK"] * 2
        client("SADD source a")
    for number in range(10):
        commands = [f"COPY source copy:{is_queued}:{number} DB 1"] * len(clients)
        assert sum(threads.map(copy, clients, commands)) == 1
