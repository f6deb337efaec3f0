"""A pytest plugin that selects and records the tests of redis-py that use the given server."""

from __future__ import annotations

import inspect
import re

import pytest
import recording

_OTHER_SERVERS = ("fixed_client", "onlycluster", "redismod", "replica", "ssl")
"""The markers of tests that use mocks, or servers other than the one at --redis-url."""
_OWN_CLIENT = re.compile(r"redis\.Redis\((?!connection_pool)")
"""A client that is created like this has a fixed address."""
_CALL = re.compile(r"\br\.([a-z]+)(?:_\w+)?\(")
_reports: list[pytest.TestReport] = []


def _uses_the_server(item) -> bool:
    return (
        "request" in item.fixturenames
        and not any(map(item.get_closest_marker, _OTHER_SERVERS))
        and not _OWN_CLIENT.search(inspect.getsource(item.function))
    )


def _refused_command(item) -> str | None:
    """Return the first refused command that a test's own source calls."""
    called = (each.upper() for each in _CALL.findall(inspect.getsource(item.function)))
    return next((each for each in called if each in recording.REFUSED), None)


def pytest_collection_modifyitems(items):
    selected = [one for one in items if recording.is_selected(one.nodeid) and _uses_the_server(one)]
    items.clear()
    for item in selected:
        # Most tests are about other data types. Running them would only add a flush for each.
        if refused := _refused_command(item):
            recording.record_refusal(item.nodeid.removeprefix("tests/"), refused)
        else:
            items.append(item)


def pytest_runtest_logreport(report):
    _reports.append(report)
    if report.when != "teardown":
        return
    worst = max(_reports, key=lambda each: (each.failed, each.skipped))
    _reports.clear()
    if hasattr(worst, "wasxfail"):
        details = "the suite expects it to fail"
    else:
        details = worst.longrepr[2] if worst.skipped else worst.longreprtext
    name = report.nodeid.removeprefix("tests/")
    recording.record(name, worst.outcome, details.removeprefix("Skipped: "))
