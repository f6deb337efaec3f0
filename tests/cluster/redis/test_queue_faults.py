"""The job queues of docs/redis/recipes.md lose no job in a deploy, a rolling restart or a hang.

The tests report how long each recovery took. A frozen node stays frozen until the test has ended.
"""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import redis
import rq

from tests.support.measurements import report_measurements
from tests.support.processes.nodes import Nodes, until
from tests.support.scale import scaled
from tests.support.workloads.job_queues import Programs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

NOTE = """
def note(number):
    with open("ran", "a") as file:
        file.write(f"{number}\\n")
"""
SENDERS = {
    "celery": """
from tasks import note
send, has_result = note.delay, lambda result: result.ready()
""",
    "rq": """
from jobs import note
send = lambda number: queue.enqueue(note, number, job_id=f"job{number}")
has_result = lambda job: job.latest_result() is not None
""",
}
PRODUCER = """
import itertools, os, time

def log(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\\n")

pending = {}
for number in itertools.count():
    time.sleep(0.3)
    if os.path.exists("stop"):
        break
    try:
        for each in pending.keys() & map(int, open("ran").read().split()):
            if has_result(pending[each]):
                log("answered", each)
                del pending[each]
        if len(pending) < 8:
            pending[number] = send(number)
            log("accepted", number)
    except Exception as error:
        log("errors", repr(error)[:200])
"""


class Shop:
    """A producer, and one worker that is started again whenever it exits."""

    def __init__(self, stack, nodes, folder, program):
        self.programs = programs = Programs(nodes, folder)
        self._stack, self._program, self.exits = stack, program, 0
        for name in ("accepted", "ran", "answered", "errors"):
            (folder / name).touch()
        add_note(programs)
        self.worker = stack.enter_context(programs.worker(program))
        set_up = programs.text("enqueue.py").partition("\ncounted")[0] if program == "rq" else ""
        thread = stack.enter_context(ThreadPoolExecutor(1))
        self._producer = thread.submit(programs.run, set_up + SENDERS[program] + PRODUCER, 550)
        stack.callback((folder / "stop").touch)

    def numbers(self, name):
        if self.worker.poll() is not None:
            self.exits += 1
            self.worker = self._stack.enter_context(self.programs.worker(self._program))
        return set(map(int, self.programs.text(name).split()))

    def wait_for_more(self, name="ran", count=3):
        before = len(self.numbers(name))
        until(lambda: len(self.numbers(name)) >= before + count, within_s=120, what=f"more {name}")

    def finish(self, address):
        """Wait until every accepted job has run, or rq lists it as taken or failed."""
        (self.programs.folder / "stop").touch()
        self._producer.result()
        with redis.from_url(f"redis://{address}") as db:
            queue = rq.Queue(connection=db)

            def is_complete():
                taken = (
                    queue.intermediate_queue.get_job_ids() + queue.failed_job_registry.get_job_ids()
                )
                listed = {int(each.removeprefix("job")) for each in taken}
                is_idle = not queue.count and not queue.started_job_registry.count
                return self.numbers("accepted") <= self.numbers("ran") | listed and is_idle

            until(is_complete, within_s=120, what="every job running")
        return {
            "accepted": len(self.numbers("accepted")),
            "held_by_rq": len(self.numbers("accepted") - self.numbers("ran")),
            "producer_errors": len(self.programs.text("errors").splitlines()),
            "worker_exits": self.exits,
        }


def add_note(programs):
    """Add a job that records its runs outside the store, and make Celery retry lost ones soon."""
    options = "visibility_timeout=20, unacked_restore_throttle=1"
    task = f"\napp.conf.broker_transport_options.update({options})\n@app.task{NOTE}"
    for name, text in (("tasks.py", task), ("jobs.py", NOTE)):
        (programs.folder / name).write_text(programs.text(name) + text, "utf-8")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def nodes(stack, tmp_path):
    nodes = stack.enter_context(closing(Nodes(tmp_path / "cluster", 3)))
    nodes.start()
    nodes.wait_linked()
    return nodes


@pytest.mark.parametrize("program", ["celery", pytest.param("rq", marks=pytest.mark.long)])
def test_jobs_and_results_resume_while_the_first_node_is_frozen(stack, nodes, tmp_path, program):
    shop = Shop(stack, nodes, tmp_path, program)
    shop.wait_for_more()
    os.kill(nodes.pid("n1"), signal.SIGSTOP)
    began = time.monotonic()
    shop.wait_for_more()
    shop.wait_for_more("answered", 1)
    resumed_s = round(time.monotonic() - began, 1)
    counts = shop.finish(nodes.node("n2").address)
    report_measurements(f"{program} with a frozen node", resumed_s=resumed_s, **counts)


def test_an_idle_celery_worker_runs_the_first_task_after_a_freeze(nodes, tmp_path):
    programs = Programs(nodes, tmp_path)
    order = programs.text("order.py").partition("\nlines")[0]
    with programs.worker("celery"):
        programs.run(order)
        os.kill(nodes.pid("n1"), signal.SIGSTOP)
        programs.run(order)


@pytest.mark.long
@pytest.mark.parametrize("program", SENDERS)
def test_no_job_is_lost_in_a_rolling_restart_and_a_deploy(stack, nodes, tmp_path, program):
    shop = Shop(stack, nodes, tmp_path, program)
    for name in nodes.ids * scaled(1, soak=5):
        shop.wait_for_more()
        nodes.stop(name)
        nodes.start(name)
        nodes.wait_linked()
    shop.wait_for_more()
    exits = shop.exits
    shop.worker.terminate()
    until(lambda: shop.numbers("ran") and shop.exits > exits, what="the next worker's start")
    shop.wait_for_more()
    counts = shop.finish(nodes.node("n2").address) | {"worker_exits": exits}
    report_measurements(f"{program} in a rolling restart", **counts)


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), 2])
def test_celery_workers_hand_back_their_delayed_tasks(stack, nodes, tmp_path, count):
    programs, tasks = Programs(nodes, tmp_path), scaled(40, soak=500)
    db = stack.enter_context(
        redis.from_url(f"redis://{nodes.node('n2').address}", socket_timeout=60)
    )
    workers = [
        stack.enter_context(programs.worker("celery", f"--hostname={number}", log=f"{number}.log"))
        for number in range(count)
    ]
    programs.run(f"""
from tasks import app, price
while len(app.control.ping(timeout=1, limit={count})) < {count}:
    pass
for _ in range({tasks}):
    price.apply_async((1, 1), countdown=500, ignore_result=True)
""")
    until(lambda: db.hlen("unacked") >= tasks and not db.llen("celery"), within_s=120)
    held, began = db.hlen("unacked"), time.monotonic()
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.wait(300)
    took_s = round(time.monotonic() - began, 1)
    report_measurements(f"{count} Celery workers stop", tasks=tasks, took_s=took_s)
    assert (db.llen("celery"), db.hlen("unacked")) == (held, 0)
