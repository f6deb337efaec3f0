"""LREM, LTRIM, LSET and LINSERT, which borrow their list and so do not depend on its home."""

import itertools

import pytest

from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.typed import homes
from kvnode.redis.typed.lists import loans, removals
from kvnode.redis.typed.lists.procedures import divide
from kvnode.redis.values import buffer
from kvnode.runtime.clients.requests import ScanRequest
from tests.unit.redis.builders import fails, lose_held_latches, lose_latches
from tests.unit.redis.typed.homes import stall

EDITS = [
    ("LREM k -1 a", 1, "abc"), ("LREM k 0 a", 2, "bc"), ("LTRIM k 1 -1", b"OK", "bac"),
    ("LSET k 1 x", b"OK", "axac"), ("LINSERT k AFTER b x", 5, "abxac"),
]  # fmt: skip


async def items_of(redis):
    length, items = await redis.pipeline("LLEN k", "LRANGE k 0 -1")
    assert length == len(items)
    return b"".join(items).decode()


def is_scan(request):
    return type(request) is ScanRequest


@pytest.fixture
def home_calls(monkeypatch):
    """The names of the procedures that are sent to a home."""
    names, call = [], homes._call

    def recording(session, key, procedure, *arguments):
        names.append(procedure.__name__)
        return call(session, key, procedure, *arguments)

    monkeypatch.setattr(homes, "_call", recording)
    return names


@pytest.mark.parametrize(("command", "reply", "left"), EDITS)
async def test_an_edit_counts_once_if_the_home_stops_responding(
    site, monkeypatch, command, reply, left
):
    def silent(*_):
        raise CommandError("n1, which serves this key, did not respond", "UNCERTAIN")

    redis, call = site.connect(), homes._call
    await redis("RPUSH", "k", *"abac")
    with monkeypatch.context() as patch:
        patch.setattr(homes, "_call", lambda *x: (call if x[2] is loans.list_lend else silent)(*x))
        assert await redis(*command.split()) == reply
    assert await items_of(redis) == left


@pytest.mark.parametrize(("command", "reply", "left"), EDITS)
async def test_an_edit_runs_at_the_home_if_its_latch_does_not_isolate_it(
    site, monkeypatch, home_calls, command, reply, left
):
    monkeypatch.setattr(buffer, "isolates", lambda *_: False)
    redis = site.connect()
    await redis("SET", "k", "text")
    assert fails(await redis(*command.split()), "WRONGTYPE")
    await redis.pipeline("DEL k", "RPUSH k a b a c")
    assert await redis(*command.split()) == reply
    assert await items_of(redis) == left
    assert "list_lend" not in home_calls


async def test_a_trim_that_removes_nothing_makes_one_call_to_the_home(site, home_calls):
    redis = site.connect()
    await redis("RPUSH", "k", *"abc")
    home_calls.clear()
    assert await redis.pipeline("LTRIM k 0 2", "LTRIM k -3 -1") == [b"OK"] * 2
    assert home_calls == ["list_lend"] * 2


def test_a_trim_is_skipped_exactly_if_it_keeps_all_items():
    for start, stop, length in itertools.product(range(-6, 7), range(-6, 7), range(6)):
        is_skipped = length <= removals._longest_unchanged(start, stop)
        assert is_skipped == (divide(length, start, stop).inside == length)


async def test_a_trim_that_loses_its_latch_does_not_use_the_former_length(site, monkeypatch):
    lose_latches(monkeypatch)
    redis = site.connect()
    await redis("RPUSH", "k", *"abcde")
    resume = await stall(site, "LTRIM k -2 -1", is_scan)
    lose_held_latches(site)
    with monkeypatch.context() as patch:  # Another node's trim does not wait for its turn here.
        patch.setattr(removals, "await_turn", lambda _: ())
        assert await redis("LTRIM", "k", -2, -1) == b"OK"
    assert await resume() == b"OK"
    assert await items_of(redis) == "de"


@pytest.mark.parametrize("command", ["LTRIM k 1 0", "LREM k 0 a"])
async def test_a_removal_that_loses_its_latch_before_its_last_commit_is_uncertain(
    site, monkeypatch, command
):
    def losing(home):
        lose_held_latches(site)
        yield from ()

    redis = site.connect()
    await redis("RPUSH", "k", *"aaaaa")
    monkeypatch.setattr(buffer, "COMMIT_WRITES_MAX", 2)
    for name in ("ITEMS_PER_COMMIT", "REQUESTS_PER_STEP"):
        monkeypatch.setattr(removals, name, 3)
    monkeypatch.setattr(removals.HomeList, "after_removal", losing)
    assert fails(await redis(*command.split()), "UNCERTAIN")
    assert await items_of(redis) == "aa"
