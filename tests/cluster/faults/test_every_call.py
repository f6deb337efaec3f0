"""Every public data call against every single fault, on real processes.

With one fault, a call succeeds, takes effect once, and changes nothing after it has returned. The
few calls that may raise `Uncertain` take effect at most once. A short pause of a node fails no call
at all. tests/support/call_table has the rows and the faults. `KVNODE_ROWS` selects the rows whose
names match a regular expression.
"""

from __future__ import annotations

import inspect
import re

import pytest

import kvclient
from kvclient.testing import Cluster
from tests.support.call_table.callers import TIMEOUT_S, callers_of
from tests.support.call_table.faults import FAULTS, PAUSES, rows_for
from tests.support.call_table.plain_rows import PLAIN_ROWS
from tests.support.call_table.rounds import ROUNDS, run_round, run_table, selected
from tests.support.call_table.stock_rows import STOCK_ROWS
from tests.support.call_table.table_rows import TABLE_ROWS
from tests.support.call_table.typed_rows import TYPED_ROWS
from tests.support.measurements import report_measurements
from tests.support.scale import soak_bound
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

ROWS = [*PLAIN_ROWS, *TYPED_ROWS, *TABLE_ROWS]

CLASSES_WITHOUT_CALLS = {"Session", "TLS"}
NOT_DATA_CALLS = {
    # These return a handle or a view, and send nothing.
    "as_codec", "as_json", "as_model", "as_text", "collection", "decoded", "hash", "hyperloglog",
    "keyspace", "list", "set", "sorted_set", "start_session", "stored", "Listing.__iter__",
    "table", "Table.find",
    # These take seconds, and combine scans with the writes of `Table.put_many`.
    "Table.build_indexes", "Table.drop_unused_indexes",
    # These belong to the object, and not to its data.
    "__getattr__",
    "__init__", "__reduce__", "__repr__", "close", "Client.__enter__", "Client.__exit__",
    # These only read one row of `keys`.
    "Collection.__bool__", "TypedCollection.__bool__",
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


def assert_no_problems(problems, missed):
    cells = [f"{each.row.name}: {'; '.join(found)}" for each, found in problems.items() if found]
    cells += [f"{row.name}: the fault missed the call {ROUNDS} times" for row in missed]
    if cells:
        pytest.fail("\n".join([f"{len(cells)} calls failed:", *cells]), pytrace=False)


CASES = [(fault, nodes) for nodes in (3, 5) for fault in FAULTS]


@pytest.mark.parametrize(("fault", "nodes"), long_except(CASES, ("lost_reply", 3)))
def test_every_call_survives_the_fault_and_the_opposite_change_lasts(fault, nodes):
    callers, missed = run_table(selected(ROWS), FAULTS[fault], nodes=nodes)

    typed = [each for each in callers if any(each.row is row for row in TYPED_ROWS)]
    slowest_s = max((each.returned_at - each.began_at for each in typed), default=0)
    report_measurements(
        f"{fault} on {nodes} nodes",
        calls=len(callers),
        uncertain=sum(not each.is_certain for each in callers),
        slowest_typed_call_s=round(slowest_s, 2),
    )
    assert_no_problems({each: each.problems for each in callers}, missed)


@pytest.mark.long
@pytest.mark.parametrize("pause", ["pause_1.5s", "pause_1.5s_in_mid_call"])
def test_every_call_of_every_client_succeeds_through_a_pause_with_the_default_settings(pause):
    rows = rows_for(pause, selected([*ROWS, *STOCK_ROWS]))
    callers, missed = run_table(rows, PAUSES[pause], bounds=kvclient.Bounds())
    assert_no_problems({each: [*each.errors, *each.wrong] for each in callers}, missed)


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
        run_round(cluster, db, callers := new_callers(rows), FAULTS["freeze"])

    slowest_s = max(each.returned_at - each.began_at for each in callers if each.was_hit)
    report_measurements(f"Remote{kind} at a frozen node", slowest_call_s=round(slowest_s, 2))
    assert [each.problems for each in callers if each.problems] == []
    soak_bound("the slowest typed call at a frozen node, in seconds", slowest_s, at_most=1)
