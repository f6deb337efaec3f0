"""Runs Celery and rq with one worker on each node, and checks that every job runs exactly once.

In each group, three parts end at about the same time, and a final job waits for all of them. Every
job appends its name to a file, so the count does not depend on the store that is being tested.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

_TIMEOUT_S = 280
_COMMON = """
import os, time

URL = os.environ["NODE_URL"]

def note(name):
    with open("ran", "a") as file:
        file.write(name + "\\n")
    time.sleep(-time.time() % 0.1)  # Concurrent jobs end together.
    return name
"""
_CELERY = """
from celery import Celery, chord

app = Celery("program", broker=URL, backend=URL)
app.conf.update(worker_prefetch_multiplier=1, task_acks_late=True, task_default_queue="spread")
part = app.task(note)

@app.task
def final(parts, group):
    note(f"{group} final")
    return parts

def work():
    options = "--pool solo --without-mingle --without-gossip --without-heartbeat"
    app.worker_main(["worker", "--hostname", str(os.getpid()), *options.split()])

def produce(groups, workers):
    while len(app.control.ping(limit=workers)) < workers:
        pass
    for group in range(groups):
        names = [f"{group} {each}" for each in "abc"]
        assert chord(map(part.s, names), final.s(group)).delay().get() == names
"""
_RQ = """
import redis, rq

queue = rq.Queue("spread", connection=redis.from_url(URL, socket_timeout=500))

def work():
    rq.SimpleWorker([queue], connection=queue.connection).work()

def produce(groups, workers):
    while rq.Worker.count(queue=queue) < workers:
        time.sleep(0.1)
    for group in range(groups):
        parts = queue.enqueue_many([queue.prepare_data(note, [f"{group} {x}"]) for x in "abc"])
        final = queue.enqueue(note, f"{group} final", depends_on=parts)
        assert final.latest_result(timeout=120).return_value == f"{group} final"
    assert queue.count == queue.failed_job_registry.count == queue.deferred_job_registry.count == 0
"""


def check_celery_chords(
    addresses: Sequence[str], folder: Path, groups: int, python: str = sys.executable
) -> None:
    """Run chords with the Celery that `python` has. Raises: AssertionError."""
    _check(_CELERY, addresses, folder, groups, python)


def check_rq_dependencies(addresses: Sequence[str], folder: Path, groups: int) -> None:
    """Run rq jobs that each depend on three others. Raises: AssertionError."""
    _check(_RQ, addresses, folder, groups, sys.executable)


def _check(program: str, addresses: Sequence[str], folder: Path, groups: int, python: str) -> None:
    (folder / "program.py").write_text(_COMMON + program, "utf-8")
    log = folder / "program.log"
    with log.open("a") as output, ExitStack() as stack:

        def start(call: str, address: str) -> subprocess.Popen:
            process = subprocess.Popen(
                [python, "-c", f"import program; program.{call}"], cwd=folder,
                env={"NODE_URL": f"redis://{address}"} | _inherited(), stdin=subprocess.DEVNULL,
                stdout=output, stderr=output,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        workers = [start("work()", address) for address in addresses]
        producer = start(f"produce({groups}, {len(workers)})", addresses[0])
        with suppress(subprocess.TimeoutExpired):
            producer.wait(_TIMEOUT_S)
        are_running = all(each.poll() is None for each in workers)
        assert producer.returncode == 0 and are_running, log.read_text("utf-8")[-6_000:]
    ran = Counter((folder / "ran").read_text("utf-8").splitlines())
    names = [f"{group} {job}" for group in range(groups) for job in ("a", "b", "c", "final")]
    wrong = {name: ran[name] for name in names if ran[name] != 1}
    assert not wrong, f"{len(wrong)} jobs of {groups} groups did not run exactly once: {wrong}"


def _inherited() -> dict[str, str]:
    """Return the environment without the variables that would name another server."""
    return {k: v for k, v in os.environ.items() if not k.startswith(("CELERY_", "NODE_URL"))}
