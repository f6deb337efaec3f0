"""COMMAND locates keys and shard channels where redis-server does."""

import shutil

import pytest

from kvnode.redis.execution.table import COMMANDS
from tests.differential.wire import redis_server
from tests.support.clients.resp import RespClient
from tests.unit.redis.builders import on_a_node


def positions(info):
    """Return the first key, the last key and the step, and the specifications without flags."""
    specifications = [dict(zip(each[::2], each[1::2], strict=True)) for each in info[8]]
    return info[3:6], [(each[b"begin_search"], each[b"find_keys"]) for each in specifications]


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="needs redis-server")
def test_every_command_has_the_key_positions_that_redis_reports(tmp_path):
    with redis_server(tmp_path) as address, RespClient(address) as redis:
        expected = [info for info in redis("COMMAND", "INFO", *COMMANDS) if info]

    async def test(site):
        found = await site.connect()("COMMAND", "INFO", *(info[0] for info in expected))
        assert {x[0]: positions(x) for x in found} == {x[0]: positions(x) for x in expected}

    on_a_node(test)
