"""Every public data call against every single fault, on real processes.

With one fault, a call succeeds, takes effect once, and changes nothing after it has returned. The
few calls that may raise `Uncertain` take effect at most once, and a push of several items may store
only some. tests/support/call_table has the rows and the faults. `KVNODE_ROWS` selects the rows
whose names match a regular expression.
"""

from __future__ import annotations

import inspect
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvclient
from kvclient.testing import Cluster
from tests.support.call_table.callers import TIMEOUT_S, Caller, callers_of
from tests.support.call_table.faults import FAULTS
from tests.support.call_table.plain_rows import PLAIN_ROWS, SETTINGS
from tests.support.call_table.typed_rows import TYPED_ROWS
from tests.support.measurements import report_measurements
from tests.support.processes.nodes import until
from tests.support.scale import soak_bound
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

ROWS = [*PLAIN_ROWS, *TYPED_ROWS]
POP_IN_DOUBT_S = 30
ROUNDS = 6
"""The most times that a fault is repeated for the calls that it has missed."""

CLASSES_WITHOUT_CALLS = {"Session", "TLS"}
NOT_DATA_CALLS = {
    # These return a handle or a view, and send nothing.
    "as_codec", "as_json", "as_model", "as_text", "collection", "decoded", "hash", "hyperloglog",
    "keyspace", "list", "set", "sorted_set", "start_session", "stored", "Listing.__iter__",
    # These belong to the object, and not to its data.
    "__init__", "__reduce__", "__repr__", "close", "Client.__enter__", "Client.__exit__",
}  # fmt: skip
NOT_DATA_MODULES = ("kvclient._admin.", "kvclient._base.advice")
BLOCKING_NAMES = {
    "__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__",
    "__anext__": "__next__",
}  # fmt: skip


def data_calls():
    """Return the data calls of all public classes, by the names of their blocking versions."""
    found = set()
    for name in set(kvclient.__all__) - CLASSES_WITHOUT_CALLS:
        cls = getattr(kvclient, name)
        if not inspect.isclass(cls) or issubclass(cls, Exception):
            continue
        methods = dict(inspect.getmembers(cls, inspect.isfunction))
        if all(method.startswith("_") for method in methods):
            continue  # The class is a result or a setting.
        owner = re.sub("^(Keyspace|SessionClient)$", "Client", name.removeprefix("Async"))
        for method, function in methods.items():
            is_public = not method.startswith("_") or method.endswith("__")
            call = f"{owner}.{BLOCKING_NAMES.get(method, method)}"
            is_excused = {method, call} & NOT_DATA_CALLS
            if (
                is_public
                and not is_excused
                and not function.__module__.startswith(NOT_DATA_MODULES)
            ):
                found.add(call)
    return found


def test_every_public_data_call_has_a_row():
    assert {row.method for row in ROWS} == data_calls()
    assert len({row.name for row in ROWS}) == len(ROWS)


def run_round(cluster, db, callers, fault):
    """Make the calls during one fault, and check that their effects outlast it."""
    in_parallel(Caller.prepare, callers)
    FAULTS[fault](cluster, callers)
    cluster.wait_linked()
    db.wait_converged()
    certain = [each for each in callers if each.is_certain and not each.row.is_read]
    in_parallel(lambda each: each.check(db, "after the fault"), certain)


def check_in_the_end(cluster, db, callers):
    """Check the lists and the uncertain calls, once no unconfirmed pop or move can be pending."""
    writers = [each for each in callers if not each.row.is_read]
    pending = [x for x in writers if not x.is_certain or x.row.name.startswith("RemoteList")]
    cluster.advance(POP_IN_DOUBT_S + 1)
    for _ in range(2):  # A list's home finds its claims on one read, and ends them on the next.
        in_parallel(lambda each: each.state(db), pending)
        db.wait_converged()
    with suppress(AssertionError):
        until(lambda: all(each.state(db) in each.allowed for each in pending), within_s=10)
    in_parallel(lambda each: each.check(db, "in the end"), pending)


def in_parallel(function, callers):
    with ThreadPoolExecutor(48) as threads:
        [*threads.map(function, callers)]


CASES = [(fault, nodes) for nodes in (3, 5) for fault in FAULTS]
IN_CI = ("kill", "freeze_in_mid_call", "isolation", "lost_reply", "late_request")


@pytest.mark.parametrize(("fault", "nodes"), long_except(CASES, *((fault, 3) for fault in IN_CI)))
def test_every_call_survives_the_fault_and_the_opposite_change_lasts(fault, nodes):
    missed = [row for row in ROWS if re.search(os.environ.get("KVNODE_ROWS", ""), row.name)]
    callers = []
    with (
        Cluster(nodes, settings=SETTINGS) as cluster,
        cluster.client(timeout=TIMEOUT_S, session=False) as db,
        callers_of(cluster) as new_callers,
    ):
        for _ in range(ROUNDS):
            callers += (latest := new_callers(missed))
            run_round(cluster, db, latest, fault)
            if not (missed := [each.row for each in latest if not each.was_hit]):
                break
        check_in_the_end(cluster, db, callers)

    typed = [each for each in callers if any(each.row is row for row in TYPED_ROWS)]
    slowest_s = max((each.returned_at - each.began_at for each in typed), default=0)
    report_measurements(
        f"{fault} on {nodes} nodes",
        calls=len(callers),
        uncertain=sum(not each.is_certain for each in callers),
        slowest_typed_call_s=round(slowest_s, 2),
    )
    cells = [f"{each.row.name}: {'; '.join(each.problems)}" for each in callers if each.problems]
    cells += [f"{row.name}: the fault missed the call {ROUNDS} times" for row in missed]
    if cells:
        pytest.fail("\n".join([f"{len(cells)} calls failed:", *cells]), pytrace=False)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["Hash", "Set", "SortedSet", "List"])
def test_a_frozen_node_delays_a_typed_call_by_less_than_a_second(kind):
    """The whole table overloads the machine, so its times say little about the fault."""
    names = "length|clear|put|add|incr|discard|append|popleft"
    rows = [row for row in TYPED_ROWS if re.fullmatch(f"Remote{kind}.({names})", row.name)]
    with (
        Cluster(3) as cluster,
        cluster.client(timeout=TIMEOUT_S, session=False) as db,
        callers_of(cluster) as new_callers,
    ):
        run_round(cluster, db, callers := new_callers(rows), "freeze")

    slowest_s = max(each.returned_at - each.began_at for each in callers if each.was_hit)
    report_measurements(f"Remote{kind} at a frozen node", slowest_call_s=round(slowest_s, 2))
    assert [each.problems for each in callers if each.problems] == []
    soak_bound("the slowest typed call at a frozen node, in seconds", slowest_s, at_most=1)
