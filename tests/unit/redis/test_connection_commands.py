"""HELLO, AUTH, RESET, CLIENT, INFO, CONFIG GET and COMMAND in a cluster without certificates."""

from __future__ import annotations

import time

import pytest

import kvnode
from kvnode.redis.execution.table import COMMANDS, SUBCOMMANDS, all_commands
from tests.support.clients.resp import Error


def fields(line: bytes) -> dict[str, str]:
    return dict(each.split("=", 1) for each in line.decode().split())


async def test_hello_sets_the_protocol_and_the_name(site) -> None:
    redis = site.connect()
    reply = await redis("HELLO 3 AUTH default anything SETNAME worker")
    assert (reply[b"proto"], reply[b"version"]) == (3, b"7.2.0")
    assert reply[b"id"] == await redis("CLIENT ID")
    assert await redis("CLIENT GETNAME") == b"worker"


async def test_failed_hello_changes_nothing(site) -> None:
    redis = site.connect()
    for options, error in [
        ("3 SETNAME a AUTH ada secret", "WRONGPASS"),
        ("3 SETNAME a AUTH ada", "ERR Syntax error in HELLO option 'AUTH'"),
        ("3 SETNAME \x7f", "ERR Client names cannot contain"),
        ("4 SETNAME a", "NOPROTO"),
    ]:
        assert (await redis(f"HELLO {options}")).text.startswith(error)
    info = fields(await redis("CLIENT INFO"))
    assert (info["resp"], info["name"]) == ("2", "")


async def test_auth_without_users_answers_as_redis_without_a_password_does(site) -> None:
    redis = site.connect()
    assert "without any password configured" in (await redis("AUTH secret")).text
    assert await redis("AUTH default secret") == b"OK"
    assert (await redis("AUTH ada secret")).code == "WRONGPASS"
    assert await redis("AUTH a b c") == Error("ERR syntax error")
    assert await redis("ACL WHOAMI") == b"default"


@pytest.mark.parametrize("command", ["AUTH default a", "HELLO 3"])
async def test_user_and_protocol_cannot_change_within_a_transaction(site, command) -> None:
    _, refused, aborted = await site.connect().pipeline("MULTI", command, "EXEC")
    assert (refused.code, aborted.code) == ("ERR", "EXECABORT")


async def test_exec_with_an_argument_discards_the_transaction(site) -> None:
    replies = await site.connect().pipeline("MULTI", "SET a 1", "EXEC now", "GET a")
    assert (replies[2].code, replies[3]) == ("EXECABORT", None)


async def test_reset_returns_the_connection_to_its_first_state(site) -> None:
    redis = site.connect()
    await redis.pipeline("HELLO 3 SETNAME a", "SUBSCRIBE news", "MULTI", "SET a 1")
    assert await redis("RESET") == b"RESET"
    info = fields(await redis("CLIENT INFO"))
    shown = [info[name] for name in ("resp", "name", "sub", "multi", "db", "flags")]
    assert shown == ["2", "", "0", "-1", "0", "N"]


async def test_client_list_describes_and_filters_the_connections(site) -> None:
    redis, other = site.connect(), site.connect()
    await other.pipeline(
        "CLIENT SETINFO LIB-NAME py", "CLIENT SETINFO lib-ver 8.1", "SUBSCRIBE a b"
    )
    own, listed = map(fields, (await redis("CLIENT LIST")).splitlines())
    assert (own["cmd"], own["addr"]) == ("client|list", "127.0.0.1:50000")
    assert [listed[name] for name in ("lib-name", "lib-ver", "sub")] == ["py", "8.1", "2"]
    assert fields(await redis("CLIENT LIST TYPE pubsub"))["id"] == listed["id"]
    assert fields(await redis("CLIENT", "LIST", "ID", own["id"], 99))["id"] == own["id"]
    assert (await redis("CLIENT", "SETNAME", "a\nid=7")).code == "ERR"
    assert (await redis("CLIENT", "SETNAME", "a" * 1_025)).code == "ERR"


async def test_client_kill_closes_the_matching_connections_and_spares_its_own(site) -> None:
    redis, first, second = site.connect(), site.connect(), site.connect()
    assert await redis("CLIENT", "KILL", "ID", await first("CLIENT ID")) == 1
    assert (first.is_closed, second.is_closed) == (True, False)
    assert await redis("CLIENT KILL 127.0.0.1:1") == Error("ERR No such client")
    assert await redis("CLIENT KILL USER ada") == Error("ERR No such user 'ada'")
    assert await redis("CLIENT KILL TYPE normal USER default") == 1
    assert (redis.is_closed, second.is_closed) == (False, True)
    assert await redis("CLIENT KILL TYPE normal SKIPME no") == 1
    assert redis.is_closed


@pytest.mark.site(redis_connections=77)
async def test_time_info_and_config_report_the_nodes_values(site) -> None:
    redis, before = site.connect(), int(time.time())
    assert before <= int((await redis("TIME"))[0]) <= time.time()
    lines = (await redis("INFO")).decode().splitlines()
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    assert (info["redis_version"], info["kvnode_version"]) == ("7.2.0", kvnode.__version__)
    assert (info["connected_clients"], info["total_commands_processed"]) == ("1", "2")
    assert await redis("INFO CLUSTER nothing") == b"# Cluster\r\ncluster_enabled:0\r\n"
    assert await redis("CONFIG GET MAXC* nothing") == [b"maxclients", b"77"]
    assert await redis("CONFIG GET appendfsync") == [b"appendfsync", b"always"]


async def test_command_describes_every_row_of_the_table(site) -> None:
    redis = site.connect()
    await redis("HELLO 3")
    rows = {row[0]: row for row in await redis("COMMAND")}
    assert len(rows) == await redis("COMMAND COUNT") == len({*COMMANDS, *SUBCOMMANDS})
    rows |= {nested[0]: nested for row in rows.values() for nested in row[9]}
    assert sorted(rows) == sorted(await redis("COMMAND LIST"))
    for each in all_commands():
        row = rows[each.name.lower().replace(" ", "|").encode()]
        assert (row[1], *row[3:6]) == (each.arity, *each.routing[:3])
    flags = [list(rows[name][2]) for name in (b"get", b"set", b"publish")]
    assert flags == [[b"readonly"], [b"write"], [b"pubsub"]]
    assert await redis("COMMAND INFO get nothing") == [rows[b"get"], None]
    docs = await redis("COMMAND DOCS")
    assert all(entry[b"summary"] and entry[b"group"] for entry in docs.values())
    assert b"client|id" in docs[b"client"][b"subcommands"]
    assert await redis("COMMAND LIST FILTERBY PATTERN ech?") == [b"echo"]
    assert b"GETKEYS" in await redis("COMMAND HELP")


async def test_command_getkeys_finds_the_keys_or_says_why_not(site) -> None:
    redis = site.connect()
    assert await redis("COMMAND GETKEYS set a 1") == [b"a"]
    assert await redis("COMMAND GETKEYSANDFLAGS get a") == [[b"a", [b"RO", b"access"]]]
    for command, error in [
        ("echo a", "The command has no key arguments"),
        ("nothing a", "Invalid command specified"),
        ("get a b", "Invalid number of arguments specified for command"),
    ]:
        assert await redis(f"COMMAND GETKEYS {command}") == Error(f"ERR {error}")


async def test_command_says_how_to_find_keys_without_fixed_positions(site) -> None:
    redis = site.connect()
    await redis("HELLO 3")
    for name, each in COMMANDS.items():
        (row,) = await redis("COMMAND", "INFO", name)
        assert (b"movablekeys" in row[2]) is bool(each.keys.find), name
        has_two = each.keys.find or each.key_roles.first != each.key_roles.others
        assert len(row[8]) == bool(each.routing.first) + bool(has_two), name
