"""Concurrent commands on several nodes get results that some order of them gets from Redis."""

from __future__ import annotations

import math
import random
import shutil
from contextlib import ExitStack, closing
from itertools import islice

import pytest

from tests.differential.concurrent.clients import Clients, Operation
from tests.differential.concurrent.orders import Search
from tests.differential.concurrent.rounds import Form, Group, Round, Rounds
from tests.differential.concurrent.scenarios import SCENARIOS, run
from tests.differential.family import Case
from tests.differential.wire import Connection, Reply, redis_server
from tests.support.measurements import report_measurements
from tests.support.scale import scaled
from tests.support.seeds import derive, run_seed

needs_redis = pytest.mark.skipif(
    shutil.which("redis-server") is None,
    reason="needs redis-server: apt-get install redis-server",
)
pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600), needs_redis]


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_concurrent_commands_get_results_that_redis_could_give(scenario, tmp_path):
    """The scenarios play consecutive parts of one sequence, so together they meet every subject."""
    # Each of four scenarios plays a quarter. The number is even, because "joining" halves it.
    number = scaled(2 * math.ceil(len(Rounds.SUBJECTS) / 8), soak=1_000)
    # "restarted" comes last and is not counted on, because it can play fewer rounds than requested.
    part = sorted(SCENARIOS, key=lambda name: name == "restarted").index(scenario)
    rounds = Rounds(random.Random(derive(run_seed(), "concurrent rounds")))
    trial = run(scenario, islice(rounds, part * number, None), number, tmp_path)
    report_measurements(f"concurrent rounds, {scenario}", **trial.counts)
    assert not trial.reports, "\n".join(trial.reports[:5])
    assert trial.counts["exact"] >= 0.8 * trial.counts.total()


def test_the_search_accepts_what_concurrent_clients_get_from_redis_itself(tmp_path, rng):
    with ExitStack() as stack:
        address = stack.enter_context(redis_server(tmp_path))
        clients, redis = (
            Clients(stack, [address]),
            stack.enter_context(closing(Connection(address))),
        )
        for round_ in islice(Rounds(rng), scaled(40, soak=1_000)):
            if "MEMORY" in str(round_):  # Redis can report the size of an expired key.
                continue
            if "PFCOUNT" in str(round_):  # Redis stores the count, which aborts watchers.
                continue
            search = Search(redis, round_, clients.play(round_))
            assert search.finds_an_order(), search.report()


@pytest.mark.parametrize(
    ("first", "second", "second_began", "is_possible"),
    [(b"1", b"0", 3, True), (b"0", b"1", 1, True), (b"0", b"1", 3, False), (b"1", b"1", 1, False)],
)
def test_the_search_requires_one_winner_that_did_not_begin_after_the_loser_ended(
    tmp_path, first, second, second_began, is_possible
):
    add = (b"SADD", b"k", b"a")
    history = [
        [Operation(Group(Form.PLAIN, [add]), [Case(add, Reply(":", reply))], began, began + 2)]
        for reply, began in ((first, 0), (second, second_began))
    ]
    with redis_server(tmp_path) as address, closing(Connection(address)) as redis:
        search = Search(redis, Round("SADD", [b"k"], [b"0"], [], []), history)
        assert search.finds_an_order() == is_possible
