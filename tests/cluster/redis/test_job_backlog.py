"""A job library's backlog survives a script that waits for its replicas longer than `script_ms`."""

from __future__ import annotations

import sys
from contextlib import closing

import pytest

from bench.job_libraries.application import Application
from bench.job_libraries.libraries import LIBRARIES
from tests.support.processes.nodes import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.long]

TASKS = 1_500
SCRIPT_MS = 50
"""huey's script takes several times as long to delete the tasks, but computes for far less."""


def test_huey_runs_each_task_of_a_backlog_once_although_its_script_outlasts_script_ms(tmp_path):
    settings = f"\n[limits]\nscript_ms = {SCRIPT_MS}\n"
    with closing(Nodes(tmp_path / "cluster", 3, settings=settings)) as nodes:
        nodes.start()
        nodes.wait_linked()
        ports = [int(address.rpartition(":")[2]) for address in nodes.local.addresses]
        huey = Application(LIBRARIES["huey"], sys.executable, ports, tmp_path, socket_timeout_s=120)
        huey.call("enqueue", TASKS)
        with huey.working():
            huey.wait(TASKS, quiet_s=60)
    assert (huey.errors(), huey.exits) == ({}, 0)
    counts = {number: len(times) for number, times in huey.runs().items()}
    assert counts == dict.fromkeys(range(TASKS), 1)
