"""An import from Redis misses nothing silently when its source changes or hides its details."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from kvnode.cli.errors import CommandError
from kvnode.cli.exports.from_redis import command, copying
from kvnode.cli.exports.from_redis.connection import Connection, Refused
from kvnode.cli.exports.from_redis.urls import parse_url

SERVER = parse_url("redis://127.0.0.1:1")
NAMES = [b"a", b"b", b"c"]


def copy_from_failing_source(monkeypatch, scan, *, failovers, has_info=True):
    """Import three sets. After a first page of `scan`, a process with another order takes over."""
    process, stored = [0], {}

    def answer(name, *words):
        if name.endswith("SCAN"):
            at = int(words[-3])
            process[0] += name == scan and at == 1 and process[0] < failovers
            return [b"%d" % ((at + 1) % 3), [NAMES[(at + process[0]) % 3]]]
        info = b"run_id:%d" % process[0] if has_info else Refused("NOPERM")
        return {"INFO": info, "TYPE": b"set", "PTTL": -1}.get(name)

    async def pipeline(self, commands):
        replies = [answer(*each) for each in commands]
        self._streams = None if has_info else process[0]
        return replies

    def write(commands):
        for name, key, *members in commands:
            stored[key] = [] if name == "DEL" else sorted(stored[key] + members)
        return []

    monkeypatch.setattr(Connection, "pipeline", pipeline)
    monkeypatch.setattr(Connection, "close", lambda _: None)
    monkeypatch.setattr(copying, "_PAUSES_S", (0, 0))
    store = Mock(fill=AsyncMock(side_effect=write))
    to = copying.Destination(Mock(stored=lambda: store), Mock(), b"", None)
    asyncio.run(copying.Copier(SERVER, to, copying.Tally(), Mock(), timeout_s=1).run())
    return stored


@pytest.mark.parametrize("has_info", [True, False])
@pytest.mark.parametrize("scan", ["SCAN", "SSCAN"])
def test_a_scan_begins_again_after_a_failover(monkeypatch, scan, has_info):
    stored = copy_from_failing_source(monkeypatch, scan, failovers=1, has_info=has_info)
    assert stored == dict.fromkeys(NAMES, NAMES)


def test_an_import_fails_if_its_source_keeps_failing_over(monkeypatch):
    with pytest.raises(CommandError, match="5 times during the scan"):
        copy_from_failing_source(monkeypatch, "SCAN", failovers=99)


@pytest.mark.parametrize(
    ("hello", "note"),
    [([b"mode", b"cluster"], "one node of a Redis Cluster"), (Refused("ERR"), "or cluster nodes")],
)
def test_a_user_without_info_is_warned_of_what_may_be_left_out(monkeypatch, capsys, hello, note):
    monkeypatch.setattr(
        Connection, "pipeline", AsyncMock(return_value=[Refused("NOPERM"), 7, hello])
    )
    assert asyncio.run(command._check_server(SERVER, 1)) == 7
    notes = capsys.readouterr().err
    assert note in notes and "refuses INFO, so other databases" in notes
