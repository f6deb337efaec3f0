"""Plays rounds on real nodes while these are healthy, dead, restarting or joining."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

from kvclient.testing import Cluster
from tests.differential.concurrent.clients import Clients, Unavailable
from tests.differential.concurrent.orders import Search
from tests.differential.concurrent.rounds import Round
from tests.differential.wire import Connection, redis_server
from tests.support.processes.nodes import NO_SUSPICION, until, wait_for_topology

_KILL_AFTER_S = 0.2
"""Lets the rounds begin, so that the node dies with commands in flight."""


class Trial:
    """Plays rounds and collects their results.

    Attributes:
        counts: the number of rounds that were `exact`, were `wrong`, had a command that `failed`,
            or met a `documented` difference.
        reports: describes each wrong round, and each failure while no node was changing.
    """

    def __init__(self, redis: Connection, rounds: Iterator[Round]) -> None:
        self._redis, self._rounds = redis, rounds
        self.counts: Counter[str] = Counter()
        self.reports: list[str] = []

    def play(
        self, cluster: Cluster, nodes: Sequence[str], least: int,
        change: Callable[[], None] | None = None,
    ) -> None:  # fmt: skip
        """Play `least` rounds through some nodes, and more until a concurrent change has ended."""
        with ExitStack() as stack:
            clients = Clients(stack, [cluster.node(each).address for each in nodes])
            changing = stack.enter_context(ThreadPoolExecutor(1)).submit(change or (lambda: None))
            for played in count():
                is_changing = change is not None and not changing.done()
                if played >= least and not is_changing:
                    break
                self.counts[self._result(clients, may_fail=is_changing)] += 1
            changing.result()
        cluster.refuse_crashed()

    def _result(self, clients: Clients, *, may_fail: bool) -> str:
        round_ = next(self._rounds)
        try:
            search = Search(self._redis, round_, clients.play(round_))
        except Unavailable as failure:
            if not may_fail:
                self.reports.append(f"round on {round_.subject}: {failure}")
            return "failed"
        if search.finds_an_order():
            return "exact"
        if search.has_met_a_difference:
            return "documented"
        self.reports.append(search.report())
        return "wrong"


@contextmanager
def _cluster(nodes: int, newcomers: int = 0) -> Iterator[Cluster]:
    """Start a cluster, and make the two changes of its topology that commands would trigger.

    No node is suspected, because a latch that is lost to a stall lets commands overlap. The manual
    allows that, but no order of the commands would explain their replies.
    """
    with Cluster(nodes, links=False, newcomers=newcomers, settings=NO_SUSPICION) as cluster:
        with closing(Connection(cluster.node("n1").address)) as connection:
            first = [(b"SELECT", b"1"), (b"SETNX", b"first", b"1")]
            until(lambda: not any(each.is_error for each in connection.pipeline(first)))
        with cluster.client(timeout=60) as db:
            wait_for_topology(db)
        yield cluster


def _healthy(trial: Trial, rounds: int, nodes: int) -> None:
    with _cluster(nodes) as cluster:
        trial.play(cluster, cluster.ids, rounds)


def _dead(trial: Trial, rounds: int) -> None:
    with _cluster(4) as cluster:  # With a fourth node, a fallback takes writes too.
        cluster.kill("n1")
        trial.play(cluster, cluster.running, rounds)


def _restarted(trial: Trial, rounds: int) -> None:
    with _cluster(3) as cluster:
        for turn in range(max(1, rounds // 30)):
            victim = cluster.ids[turn % 3]
            others = [each for each in cluster.ids if each != victim]

            def kill(victim: str = victim) -> None:
                time.sleep(_KILL_AFTER_S)
                cluster.kill(victim)

            trial.play(cluster, others, 10, kill)
            trial.play(cluster, others, 0, partial(cluster.revive, victim))
            trial.play(cluster, cluster.ids, 15)


def _joining(trial: Trial, rounds: int) -> None:
    with _cluster(3, newcomers=1) as cluster:
        trial.play(cluster, cluster.ids, rounds // 2, partial(cluster.change, "add n4", 600))
        trial.play(cluster, cluster.running, rounds // 2)


SCENARIOS: dict[str, Callable[[Trial, int], None]] = {
    "three": partial(_healthy, nodes=3),
    "five": partial(_healthy, nodes=5),
    "dead": _dead,
    "restarted": _restarted,
    "joining": _joining,
}


def run(scenario: str, rounds: Iterator[Round], number: int, folder: Path) -> Trial:
    """Play about `number` rounds of a scenario on a new cluster."""
    with redis_server(folder) as address, closing(Connection(address)) as redis:
        trial = Trial(redis, rounds)
        SCENARIOS[scenario](trial, number)
    return trial
