"""The reference model of a table accepts what the promises allow, and nothing else."""

from __future__ import annotations

import pytest

from tests.model.reference.failure import Failure
from tests.model.reference.tables import Query, Record, TableModel, Write, check_page_size
from tests.model.reference.versions import Interval

THEN, NOW = Interval(0, 1), Interval(100, 101)
X1, X2, Y1 = Record("x", 1), Record("x", 2), Record("y", 1)
X = Query("tag", "x")


def table_with(*writes):
    model = TableModel()
    for write in writes:
        model.write([write])
    return model


def put(record, record_id="a", **options):
    return Write(record_id, record, THEN, **options)


def failure_of(model, *pages, query=X, **options):
    try:
        model.check_query(query, pages, NOW, **options)
    except Failure as failure:
        return failure.kind
    return None


@pytest.mark.parametrize(
    ("pages", "kind"),
    [
        ([[("a", X1)], [("b", X2)]], None),
        ([[("a", X1)]], "missing record"),
        ([[("a", X1), ("c", Y1), ("b", X2)]], "wrong match"),
        ([[("a", X1), ("c", X1), ("b", X2)]], "wrong match"),
        ([[("a", X1), ("a", X1), ("b", X2)]], "repeated record"),
        ([[("a", X1)], [("a", X1), ("b", X2)]], "repeated record"),
        ([[("b", X2), ("a", X1)]], "wrong order"),
    ],
)
def test_a_query_returns_exactly_the_matching_records_in_order(pages, kind):
    model = table_with(put(X1), put(X2, "b"), put(X1, "c"), put(Y1, "c"))
    assert failure_of(model, *pages) == kind


def test_bounds_exclude_their_end_and_records_without_an_order():
    model = table_with(put(X1), put(X2, "b"), put(Record("x"), "c"))
    assert failure_of(model, [("a", X1)], query=X._replace(end=2)) is None
    rows = [("b", X2), ("a", X1), ("c", Record("x"))]
    assert failure_of(model, rows, query=X._replace(reverse=True)) is None


def test_a_crashed_write_allows_both_versions_until_the_record_is_read():
    model = table_with(put(X1), put(Y1, outcome="crashed"))
    assert failure_of(model, []) is failure_of(model, [("a", X1)]) is None
    model.check_record("a", X1, NOW)
    assert failure_of(model, []) == "missing record"


def test_an_uncertain_write_can_create_a_deleted_record_until_the_convergence():
    model = table_with(put(X1, outcome="uncertain"), put(None))
    assert failure_of(model, [("a", X1)]) is None
    model.converge(NOW.start)
    model.check_record("a", None, NOW)
    assert failure_of(model, [("a", X1)]) == "wrong match"


def test_an_uncertain_write_cannot_undo_a_later_put():
    model = table_with(put(Y1, outcome="uncertain"), put(X1))
    assert failure_of(model, []) == "missing record"
    model.converge(NOW.start)
    with pytest.raises(Failure, match="wrong value"):
        model.check_record("a", Y1, NOW)


def test_concurrent_writers_leave_the_last_write_of_one_of_them():
    model = TableModel()
    model.write([put(Y1), put(X1)], [put(X2)])
    assert failure_of(model, []) == "missing record"
    with pytest.raises(Failure, match="wrong value"):
        model.check_record("a", Y1, NOW)


def test_a_record_that_moves_can_be_in_two_pages_or_in_none_but_once_in_one_scan():
    model, moving = table_with(put(X1)), {"concurrent": [put(X2)]}
    assert failure_of(model, [("a", X1)], [("a", X2)], **moving) is None
    assert failure_of(model, [], **moving) is None
    assert failure_of(model, [], is_one_scan=True, **moving) == "missing record"
    assert failure_of(model, [("a", X1), ("a", X2)], **moving) == "repeated record"


def test_a_record_expires_also_after_a_write_that_keeps_its_expiry():
    model = table_with(put(X1, ttl=10), put(X2, keeps_expiry=True))
    assert failure_of(model, []) is None
    assert failure_of(model, [("a", X2)]) == "wrong match"


def test_only_the_last_page_can_be_short():
    check_page_size("a", 2, is_last=True)
    for items, is_last in (("a", False), ("abc", True)):
        with pytest.raises(Failure, match="wrong page"):
            check_page_size(items, 2, is_last=is_last)
