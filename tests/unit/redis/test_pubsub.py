"""Publish and subscribe on one node."""

from __future__ import annotations

import asyncio

import pytest

from kvnode.core.ring.rights import Right, Role, User
from kvnode.redis.cluster import broker
from kvnode.redis.cluster.broker import Kind
from kvnode.runtime.access.principals import Principal
from kvnode.runtime.clients.requests import Caller
from tests.support.clients.resp import packed
from tests.unit.redis.builders import on_a_node


def connect_as(site, users, name):
    """Return a connection whose user is looked up in `users` for every check."""
    connection = site.connect()
    principal = Principal(name, find=lambda: users.get(name))
    connection.protocol.session.caller = Caller(principal, share=name)
    return connection


def user(name, *rights):
    return {name: User(name=name, rights=rights)}


async def has_no_message(subscriber):
    return await subscriber("PING") == [b"pong", b""]


async def test_message_reaches_channel_and_pattern_subscribers(site):
    first, second, publisher = site.connect(), site.connect(), site.connect()
    assert await first("SUBSCRIBE news sport") == [b"subscribe", b"news", 1]
    assert await first.receive() == [b"subscribe", b"sport", 2]
    assert await first("PSUBSCRIBE n?w*") == [b"psubscribe", b"n?w*", 3]
    assert await second("SUBSCRIBE news") == [b"subscribe", b"news", 1]
    assert await second("SUBSCRIBE news") == [b"subscribe", b"news", 1]
    assert await publisher.pipeline("PUBLISH news a", "PUBLISH now b", "PUBLISH x c") == [
        3,
        1,
        0,
    ]
    assert [await first.receive() for _ in range(3)] == [
        [b"message", b"news", b"a"],
        [b"pmessage", b"n?w*", b"news", b"a"],
        [b"pmessage", b"n?w*", b"now", b"b"],
    ]
    assert await second.receive() == [b"message", b"news", b"a"]
    assert await has_no_message(second)


async def test_shard_channels_are_separate_from_channels_and_patterns(site):
    subscriber, publisher = site.connect(), site.connect()
    assert await subscriber("PSUBSCRIBE *") == [b"psubscribe", b"*", 1]
    assert await subscriber("SSUBSCRIBE a") == [b"ssubscribe", b"a", 1]
    assert await publisher.pipeline("SPUBLISH a 1", "PUBLISH a 2") == [1, 1]
    assert await subscriber.receive() == [b"smessage", b"a", b"1"]
    assert await subscriber.receive() == [b"pmessage", b"*", b"a", b"2"]
    assert await subscriber("PUNSUBSCRIBE") == [b"punsubscribe", b"*", 0]
    assert (await subscriber("GET a")).code == "ERR"
    assert await subscriber("SUNSUBSCRIBE a") == [b"sunsubscribe", b"a", 0]
    assert await subscriber("GET a") is None


async def test_unsubscribe_confirms_every_name_even_without_a_subscription(site):
    client = site.connect()
    assert await client("UNSUBSCRIBE") == [b"unsubscribe", None, 0]
    await client.pipeline("SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c")
    assert await client("UNSUBSCRIBE other") == [b"unsubscribe", b"other", 3]
    assert await client("UNSUBSCRIBE") == [b"unsubscribe", b"a", 2]
    assert await client.receive() == [b"unsubscribe", b"b", 1]
    assert await client("UNSUBSCRIBE") == [b"unsubscribe", None, 1]


async def test_subscribed_resp2_connection_runs_only_subscription_commands(site):
    replies = await site.connect().pipeline(
        "SUBSCRIBE a", "SET k v", "PING x", "UNSUBSCRIBE a", "GET k", "PING"
    )
    assert replies[1].text.startswith("ERR Can't execute 'set': only (P|S)SUBSCRIBE")
    assert replies[2:] == [[b"pong", b"x"], [b"unsubscribe", b"a", 0], None, b"PONG"]


async def test_resp3_gets_pushes_and_runs_any_command(site):
    client, old = site.connect(), site.connect()
    await client("HELLO 3")
    await old("SUBSCRIBE a")
    client.written = b""
    await client.pipeline("SUBSCRIBE a", "SET k v", "PING")
    assert await site.connect()("PUBLISH a m") == 2
    message = b"3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nm\r\n"
    confirmation = b">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n"
    assert client.written == confirmation + b"+OK\r\n+PONG\r\n>" + message
    assert old.written.endswith(b"*" + message)


@pytest.mark.parametrize("commands", ["SET k v,PUBLISH a m", "MULTI,SET k v,PUBLISH a m,EXEC"])
async def test_publish_waits_for_the_earlier_writes_of_its_connection(site, commands):
    subscriber, publisher = site.connect(), site.connect()
    await subscriber("SUBSCRIBE a")
    publisher.send(b"".join(map(packed, commands.split(","))))
    assert b"message" not in subscriber.written
    assert await subscriber.receive() == [b"message", b"a", b"m"]
    assert await site.connect()("GET k") == b"v"


async def test_message_never_overtakes_the_confirmation_of_its_subscription(site):
    subscriber, publisher = site.connect(), site.connect()
    subscriber.send(packed("SET k v") + packed("SUBSCRIBE a"))
    receivers = 0
    while not receivers:
        receivers = await publisher("PUBLISH a m")
        await asyncio.sleep(0)
    replies = [await subscriber.receive() for _ in range(3)]
    assert replies == [b"OK", [b"subscribe", b"a", 1], [b"message", b"a", b"m"]]


async def test_subscribing_inside_multi_aborts_the_transaction(site):
    replies = await site.connect().pipeline("MULTI", "SET k v", "SUBSCRIBE a", "EXEC", "GET k")
    assert [replies[2].code, replies[3].code, replies[4]] == ["ERR", "EXECABORT", None]


async def test_pubsub_describes_the_subscriptions_until_their_connection_closes(site):
    subscriber, client = site.connect(), site.connect()
    await subscriber.pipeline("SUBSCRIBE ab", "SUBSCRIBE c", "PSUBSCRIBE p*", "SSUBSCRIBE s")
    questions = ["CHANNELS", "CHANNELS a*", "NUMSUB ab s", "NUMPAT", "SHARDCHANNELS"]
    questions = [f"PUBSUB {each}" for each in [*questions, "SHARDNUMSUB s"]]
    answers = [[b"ab", b"c"], [b"ab"], [b"ab", 1, b"s", 0], 1, [b"s"], [b"s", 1]]
    assert await client.pipeline(*questions) == answers
    subscriber.close()
    await asyncio.sleep(0)
    assert await client.pipeline(*questions) == [[], [], [b"ab", 0, b"s", 0], 0, [], [b"s", 0]]
    assert site.redis.host.broker.subscriptions == site.redis.host.broker.subscriber_count == 0


async def test_rights_are_checked_when_publishing_subscribing_and_listing(site):
    users = user("shop", Right(Role.READ, "default", b"r:"), Right(Role.WRITE, "default", b"w:"))
    shop = connect_as(site, users, "shop")
    await site.connect().pipeline("SUBSCRIBE secret", "SUBSCRIBE r:1")
    assert await shop.pipeline("PUBLISH w:1 m", "PUBSUB CHANNELS") == [0, [b"r:1"]]
    for refused in [
        "PUBLISH r:1 m",
        "SPUBLISH x m",
        "SUBSCRIBE r:1 w:1",
        "PUBSUB NUMSUB secret",
    ]:
        assert (await shop(refused)).code == "NOPERM"
    assert await shop("PING") == b"PONG"
    users.clear()
    assert (await shop("PSUBSCRIBE *")).code == "NOAUTH"


async def test_a_user_is_not_shown_the_channels_of_other_keyspaces(site):
    users = user("shop", Right(Role.READ, "default")) | user("bank", Right(Role.READ, "db1"))
    shop, bank = connect_as(site, users, "shop"), connect_as(site, users, "bank")
    for subscribe, listing in (("SUBSCRIBE", "CHANNELS"), ("SSUBSCRIBE", "SHARDCHANNELS")):
        await site.connect().pipeline("SELECT 1", (subscribe, "loans"))
        await connect_as(site, users, "bank")(subscribe, "unselected")
        await connect_as(site, users, "shop")(subscribe, "orders")
        for database in (0, 1):
            commands = ("SELECT", database), ("PUBSUB", listing)
            assert await shop.pipeline(*commands) == [b"OK", [b"orders"]]
            assert await bank.pipeline(*commands) == [b"OK", [b"loans", b"unselected"]]
        assert len(await site.connect()("PUBSUB", listing)) == 3


async def test_delivery_needs_the_current_right_in_the_publishers_keyspace(site):
    users = user("shop", Right(Role.READ, "default", b"r:"))
    shop, publisher = connect_as(site, users, "shop"), site.connect()
    await shop("PSUBSCRIBE *")
    assert await publisher.pipeline("PUBLISH secret 1", "PUBLISH r:1 2") == [0, 1]
    assert await shop.receive() == [b"pmessage", b"*", b"r:1", b"2"]
    publisher.protocol.session.keyspace = "other"
    assert await publisher("PUBLISH r:1 3") == 0
    users.update(user("shop", Right(Role.READ, "other")))
    assert await publisher("PUBLISH r:1 4") == 1
    assert await shop.receive() == [b"pmessage", b"*", b"r:1", b"4"]
    users.clear()
    assert await publisher("PUBLISH r:1 5") == 0


async def test_only_the_node_publishes_on_sentinel_channels_and_any_user_receives(site):
    subscriber = connect_as(site, user("nobody"), "nobody")
    assert await subscriber("SUBSCRIBE +switch-master") == [b"subscribe", b"+switch-master", 1]
    assert "reserved" in (await site.connect()("PUBLISH +switch-master forged")).text
    assert site.redis.host.broker.publish_locally(b"+switch-master", b"real") == 1
    assert await subscriber.receive() == [b"message", b"+switch-master", b"real"]


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        (("PUBLISH", "a", None), broker.MESSAGE_BYTES_MAX),
        (("PUBLISH", None, "m"), broker.CHANNEL_BYTES_MAX),
        (("SUBSCRIBE", None), broker.CHANNEL_BYTES_MAX),
        (("PSUBSCRIBE", None), broker.PATTERN_BYTES_MAX),
    ],
)
async def test_sizes_are_limited(site, words, limit):
    client = site.connect()
    refused = await client(*[word or b"x" * (limit + 1) for word in words])
    assert f"at most {limit:,} bytes" in refused.text
    assert type(await client(*[word or b"x" * limit for word in words])) in (int, list)


@pytest.mark.parametrize(
    "limit", ["CONNECTION_SUBSCRIPTIONS_MAX", "NODE_SUBSCRIPTIONS_MAX", "NODE_PATTERNS_MAX"]
)
def test_command_that_exceeds_a_subscription_limit_adds_none(limit, monkeypatch):
    monkeypatch.setattr(broker, limit, 2)

    async def test(site):
        client = site.connect()
        await client("PSUBSCRIBE a")
        assert "at most 2" in (await client("PSUBSCRIBE b c")).text
        assert await client("PSUBSCRIBE b a b") == [b"psubscribe", b"b", 2]
        assert list(site.redis.host.broker.names(Kind.PATTERN)) == [b"a", b"b"]

    on_a_node(test)


async def test_slow_subscriber_is_disconnected_and_others_continue(site):
    slow, fast, publisher = site.connect(), site.connect(), site.connect()
    await slow.pipeline("SUBSCRIBE a", "PSUBSCRIBE *")
    await fast("SUBSCRIBE a")
    slow.unsent_bytes = broker.SUBSCRIBER_BACKLOG_BYTES
    assert await publisher("PUBLISH a 1") == 3
    slow.unsent_bytes += 1
    await publisher("PUBLISH a 2")
    assert (slow.is_closed, fast.is_closed) == (True, False)
    assert await publisher("PUBLISH a 3") == 1
    assert site.redis.host.broker.disconnected == 1


@pytest.mark.site(clients_bytes=2 * broker.SUBSCRIBER_BACKLOG_BYTES)
async def test_subscribers_share_the_nodes_budget_for_unread_output(site):
    subscribers, publisher = [site.connect() for _ in range(3)], site.connect()
    for subscriber in subscribers:
        await subscriber("SUBSCRIBE a")
        subscriber.unsent_bytes = broker.SUBSCRIBER_BACKLOG_BYTES
    await publisher("PUBLISH a m")
    assert [each.is_closed for each in subscribers] == [True, False, False]
    assert site.redis.host.broker.disconnected == 1
