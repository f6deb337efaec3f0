"""With one sick node, everything that a user can do still works, and operators learn what is wrong.

The rows of this table are the sicknesses, and its columns are the user's actions. The calls begin
together as the node falls sick, so they meet the node before it is suspected. The timeouts of
clients, commands and nodes exceed the test's own limit, so an action that waits for one fails.
"""

from __future__ import annotations

import itertools
import json
import re
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import pytest

import kvclient
from kvclient.testing.ports import HTTP_PORT_OFFSET
from tests.support.measurements import report_measurements
from tests.support.processes.commands import run
from tests.support.processes.nodes import until
from tests.support.processes.sicknesses import HEALTHY, SICKNESSES
from tests.support.scale import is_soak, scaled
from tests.support.workloads.user_actions import CALLS, COMMANDS, KEYSPACES, TIMEOUT_S, User

pytestmark = pytest.mark.slow

_LIMITS = f"timeout_ms = {1_000 * TIMEOUT_S}"
_WITHIN_S = 180
_IN_CI = ("stalled_syncs", 3)
_IN_LONG_TIER = (("frozen", 3), ("full_disk", 5))
_ROWS = [
    pytest.param(
        name,
        nodes,
        marks=([pytest.mark.root] if sickness.has_small_disk else [])
        + ([pytest.mark.long] if (name, nodes) in _IN_LONG_TIER else []),
    )
    for name, sickness in SICKNESSES.items()
    for nodes in (3, 5)
    if is_soak() or (name, nodes) in (_IN_CI, *_IN_LONG_TIER)
]
_AT_HOME = {"typed keys", "Redis types", "Redis lists", "Redis transactions", "Redis blocking pops"}
"""The calls that add to a stream or change a list in a way that cannot be repeated. One that is in
flight at a node when the cluster gives that node up is uncertain, as when the node is killed.
"""


class Report(NamedTuple):
    """The patterns by which operators learn of a sickness. `@` stands for the sick node's id."""

    status: str
    web_ui: str
    log: str
    is_in_own_log: bool = True


def _ailment(kind: str, text: str) -> Report:
    return Report(f"@ {text}", f"@ {text}", f"ailment kind={kind}")


def _refusal(why: str, log: str) -> Report:
    return Report(f"@ is not accepting requests: .*{why}", f"@ is rejecting requests: .*{why}", log)


def _unreachable(status: str, web_ui: str) -> Report:
    return Report(status, web_ui, "peer_down peer=@", is_in_own_log=False)


_FULL = _ailment("full_disk", "has a full disk")
_CATCHING_UP = _ailment("catching_up", "is catching up")
_REPORTS = {
    "dead": _unreachable("@\t.*\tdown", "@ is down"),
    "stalled_syncs": _refusal("disk sync", "disk_stalled request=sync"),
    "slow_syncs": _ailment("slow_disk", "has a slow disk"),
    "hanging_reads": _refusal("disk read", "disk_stalled request=read"),
    "full_disk": _FULL,
    "exhausted_disk": _FULL,
    "frozen": _unreachable("@\t.*\tsuspect", "@ is not responding"),
    # On a busy machine, the node gets too little time to deliver its report before a poll ends.
    "starved": Report(
        "@ is starved of CPU|@\t.*\tsuspect",
        "@ is (starved of CPU|not responding)",
        "ailment kind=starved",
    ),
    "one_way_link": _unreachable(*[f"{HEALTHY} cannot reach @"] * 2),
    "one_way_links": _unreachable(
        "@ is running, but its peers cannot reach", "@ is not responding"
    ),
    "lossy_links": _ailment("slow_link", "has a slow or lossy connection"),
    "clock_ahead": _refusal("clock .* ahead", "clock_wrong node=@"),
    "clock_behind": _refusal("clock .* behind", "clock_wrong node=@"),
    "wiped": _CATCHING_UP,
    # A sixth node splits the group, so other nodes catch up too, and share its finding.
    "joining": _CATCHING_UP._replace(web_ui="@ (is|are) catching up"),
    "long_absent": _CATCHING_UP,
}


def repeat_call(user: User, column: str) -> None:
    """Make one kind of call on several keys, which have different replicas."""
    may_be_uncertain = column in _AT_HOME
    for number in range(scaled(3, soak=6)):
        try:
            CALLS[column](user, f"{column.replace(' ', '-')}:{number}:")
        except (kvclient.Uncertain, AssertionError) as error:
            if not (may_be_uncertain and "which serves this key, did not respond" in str(error)):
                raise
            may_be_uncertain = False


def run_command(user: User, column: str) -> None:
    assert COMMANDS[column](user), "the command had a wrong result"


def failures_of(action, columns, *, at_once: int) -> dict[str, str]:
    """Run an action for all columns, and return the error of each that fails or does not end."""
    pool, deadline = ThreadPoolExecutor(at_once), time.monotonic() + _WITHIN_S
    futures = {column: pool.submit(action, column) for column in columns}
    pool.shutdown(wait=False)
    failures = {}
    for column, future in futures.items():
        try:
            if error := future.exception(max(0, deadline - time.monotonic())):
                failures[column] = repr(error)
        except TimeoutError:
            failures[column] = "it is still waiting"
    return failures


def wait_for_reports(user: User, sick: str, report: Report) -> None:
    """Keep the cluster in use until `kvnode status`, the web UI and the log name the sickness."""
    cluster, keys = user.cluster, map(str, itertools.count())
    url = f"http://127.0.0.1:{cluster.node(HEALTHY).port + HTTP_PORT_OFFSET}/cluster.json"

    def findings() -> str:
        with urllib.request.urlopen(url, timeout=60) as response:
            return "\n".join(each["what"] for each in json.load(response)["findings"])

    def is_shown(pattern, read) -> bool:
        user.db.put_many(dict.fromkeys(itertools.islice(keys, 10), b"v"))
        return re.search(pattern.replace("@", sick), read()) is not None

    for where, pattern, read in (
        ("the log", report.log, partial(cluster.log, sick if report.is_in_own_log else HEALTHY)),
        ("the web UI", report.web_ui, findings),
        ("the status", report.status, partial(run, cluster, "status")),
    ):
        until(partial(is_shown, pattern, read), what=f"a report in {where}")


@pytest.mark.parametrize(("name", "nodes"), _ROWS)
def test_one_sick_node_fails_no_action_and_is_reported(name, nodes, tmp_path):
    sickness = SICKNESSES[name]
    running = sickness.cluster(nodes, tmp_path / "cluster", keyspaces=KEYSPACES, limits=_LIMITS)
    with running as (cluster, sick), cluster.client(timeout=TIMEOUT_S) as db:
        user = User.prepare(cluster, db, HEALTHY, tmp_path)
        with sickness.cause(cluster, sick):
            began = time.monotonic()
            failed = failures_of(partial(repeat_call, user), CALLS, at_once=len(CALLS))
            called = time.monotonic()
            failed |= failures_of(partial(run_command, user), COMMANDS, at_once=3)
            report_measurements(
                f"{name}, {nodes} nodes",
                calls_s=round(called - began, 1),
                commands_s=round(time.monotonic() - called, 1),
            )
            assert not failed, "\n".join(f"{column}: {why}" for column, why in failed.items())
            wait_for_reports(user, sick, _REPORTS[name])

        if not sickness.is_catching_up:
            until(lambda: all(x and x.state == "up" for x in db.status().values()), what="recovery")
            cluster.wait_linked()
            db.put("recovered", b"v", w=3)
