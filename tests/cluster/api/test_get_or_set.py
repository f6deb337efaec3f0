"""`get_or_set` from several processes on real nodes."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.processes.nodes import environment

CALLER = """
import os, sys, kvclient

def compute():
    if sys.argv[2] == "hang":
        print("computing", flush=True)
        sys.stdin.read()
    db.incr("page:computed")
    return str(os.getpid())

with kvclient.Client(sys.argv[1], timeout=60) as db:
    print("connected", flush=True)
    print(db.as_text().get_or_set("page:home", compute, ttl=600, wait=120))
"""


@pytest.mark.slow
def test_one_waiting_process_computes_after_the_computing_one_is_killed(trio):
    def start(mode):
        command, pipe = [sys.executable, "-c", CALLER, trio.seeds, mode], subprocess.PIPE
        process = subprocess.Popen(command, env=environment(), stdin=pipe, stdout=pipe)
        stack.enter_context(process)
        stack.callback(process.kill)
        assert process.stdout.readline() == b"connected\n"
        return process

    with ExitStack() as stack, trio.client(timeout=60) as db:
        first = start("hang")
        assert first.stdout.readline() == b"computing\n"
        waiters = [start("return") for _ in range(3)]
        assert db.get("page:computed") is None
        first.kill()
        results = {each.communicate(timeout=120)[0].strip() for each in waiters}
        assert results == {db.get("page:home")}
        assert db.get_count("page:computed") == 1
        assert list(db.collections("page:")) == []
