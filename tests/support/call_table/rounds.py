"""Runs rows of the table through one fault on a new cluster, and checks what they leave behind."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from kvclient import Bounds, Client
from kvclient.testing import Cluster
from tests.support.call_table.callers import TIMEOUT_S, TO_FIRST_REPLICA, Caller, callers_of
from tests.support.call_table.faults import Callers, Fault
from tests.support.call_table.plain_rows import SETTINGS
from tests.support.call_table.rows import Row
from tests.support.call_table.typed_rows import LIST
from tests.support.processes.nodes import until

ROUNDS = 6
"""The most times that a fault is repeated for the calls that it has missed."""
_POP_IN_DOUBT_S = 30


def selected(rows: Iterable[Row]) -> list[Row]:
    """Return the rows whose names match the regular expression in `KVNODE_ROWS`."""
    return [row for row in rows if re.search(os.environ.get("KVNODE_ROWS", ""), row.name)]


def run_table(
    rows: Sequence[Row],
    fault: Fault,
    *,
    nodes: int = 3,
    bounds: Bounds = TO_FIRST_REPLICA,
    command: Sequence[str] | None = None,
) -> tuple[list[Caller], Sequence[Row]]:
    """Repeat a fault until it has hit the call of each row.

    Args:
        rows: The rows to run.
        fault: A column of the table.
        nodes: The size of the cluster.
        bounds: The bounds of the callers' Python clients.
        command: The command line of the nodes' `kvnode`, if that is not today's.

    Returns:
        The callers of all rounds, and the rows that the fault has missed in every round.
    """
    callers = []
    with (
        Cluster(nodes, settings=SETTINGS, command=command) as cluster,
        cluster.client(timeout=TIMEOUT_S, session=False) as db,
        callers_of(cluster, bounds) as new_callers,
    ):
        for _ in range(ROUNDS):
            callers += (latest := new_callers(rows))
            run_round(cluster, db, latest, fault)
            if not (rows := [each.row for each in latest if not each.was_hit]):
                break
        _check_in_the_end(cluster, db, callers)
    return callers, rows


def run_round(cluster: Cluster, db: Client, callers: Callers, fault: Fault) -> None:
    """Make the calls during one fault, and check that their effects outlast it."""
    _in_parallel(Caller.prepare, callers)
    fault(cluster, callers)
    cluster.wait_linked()
    db.wait_converged()
    certain = [each for each in callers if each.is_certain and not each.row.is_read]
    _in_parallel(lambda each: each.check(db, "after the fault"), certain)


def _check_in_the_end(cluster: Cluster, db: Client, callers: Callers) -> None:
    """Check the lists and the uncertain calls, once no unconfirmed pop or move can be pending."""
    writers = [each for each in callers if not each.row.is_read]
    pending = [x for x in writers if not x.is_certain or _is_about_a_list(x.row)]
    cluster.advance(_POP_IN_DOUBT_S + 1)
    for _ in range(2):  # A list's home finds its claims on one read, and ends them on the next.
        _in_parallel(lambda each: each.state(db), pending)
        db.wait_converged()
    with suppress(AssertionError):
        until(lambda: all(each.state(db) in each.allowed for each in pending), within_s=10)
    _in_parallel(lambda each: each.check(db, "in the end"), pending)


def _is_about_a_list(row: Row) -> bool:
    return row.name.startswith("RemoteList") or row.subject is LIST


def _in_parallel(function: Callable[[Caller], object], callers: Callers) -> None:
    with ThreadPoolExecutor(48) as threads:
        [*threads.map(function, callers)]
