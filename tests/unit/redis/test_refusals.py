"""Every command of Redis 7.2 is either served or refused with a reason."""

from __future__ import annotations

from pathlib import Path

from kvnode.redis.commands import catalog  # noqa: F401 (it fills the table)
from kvnode.redis.execution.refusals import REFUSED
from kvnode.redis.execution.table import COMMANDS, SUBCOMMANDS, all_commands

REDIS = set(Path(__file__).with_name("redis_7_2_commands.txt").read_text().upper().split())
"""The names of Redis 7.2's commands and subcommands, including those of Sentinel."""
SERVED = {each.name.replace(" ", "|") for each in all_commands()} | {
    name.decode() for name in (*COMMANDS, *SUBCOMMANDS)
}
REFUSED_NAMES = [name for names in REFUSED.values() for name in names.split()]


def test_no_name_is_both_served_and_refused_or_refused_twice() -> None:
    assert sorted(SERVED.intersection(REFUSED_NAMES)) == []
    assert len(REFUSED_NAMES) == len(set(REFUSED_NAMES))


def test_every_command_of_redis_is_served_or_refused() -> None:
    others = REDIS - SERVED - set(REFUSED_NAMES)
    assert sorted(name for name in others if name.partition("|")[0] not in REFUSED_NAMES) == []
    assert sorted(set(REFUSED_NAMES) - REDIS) == []


async def test_refused_command_gets_its_reason_and_the_connection_stays_open(site) -> None:
    redis = site.connect()
    for why, names in REFUSED.items():
        for name in names.split():
            words = name.lower().split("|")
            kind = "subcommand" if len(words) == 2 else "command"
            reply = await redis(*words, "key")
            assert reply.text == f"ERR unknown {kind} '{words[-1]}': {why}"
    assert await redis("UNWATCH") == b"OK"
