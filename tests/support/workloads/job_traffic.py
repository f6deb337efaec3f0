"""Keeps the job queues of docs/redis/recipes.md busy, for tests and benchmarks of their faults."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import redis
import rq

from tests.support.processes.nodes import Nodes, until
from tests.support.workloads.job_queues import Programs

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

    def __init__(self, stack: ExitStack, nodes: Nodes, folder: Path, program: str) -> None:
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

    def numbers(self, name: str) -> set[int]:
        if self.worker.poll() is not None:
            self.exits += 1
            self.worker = self._stack.enter_context(self.programs.worker(self._program))
        return set(map(int, self.programs.text(name).split()))

    def wait_for_more(self, name: str = "ran", count: int = 3) -> None:
        before = len(self.numbers(name))
        until(lambda: len(self.numbers(name)) >= before + count, within_s=120, what=f"more {name}")

    def wait_until_resumed(self) -> None:
        """Wait until further jobs have run, and the producer has read a result."""
        self.wait_for_more()
        self.wait_for_more("answered", 1)

    def finish(self, address: str) -> dict[str, int]:
        """Stop the producer, let the worker run the remaining jobs, and count the outcomes.

        A job that has not run is `held` if rq lists it as taken or failed, and `lost` otherwise.
        """
        (self.programs.folder / "stop").touch()
        self._producer.result()
        with redis.from_url(f"redis://{address}") as db:
            queue = rq.Queue(connection=db)

            def lost() -> set[int]:
                taken = (
                    queue.intermediate_queue.get_job_ids() + queue.failed_job_registry.get_job_ids()
                )
                listed = {int(each.removeprefix("job")) for each in taken}
                return self.numbers("accepted") - self.numbers("ran") - listed

            def is_complete() -> bool:
                return not (lost() or queue.count or queue.started_job_registry.count)

            with suppress(AssertionError):  # The counts show what is missing.
                until(is_complete, within_s=120)
            missing, ran = lost(), self.numbers("ran")
        return {
            "lost": len(missing),
            "held": len(self.numbers("accepted") - ran - missing),
            "doubled": len(self.programs.text("ran").split()) - len(ran),
            "producer_errors": len(self.programs.text("errors").splitlines()),
            "worker_exits": self.exits,
        }


def add_note(programs: Programs) -> None:
    """Add a job that records its runs outside the store, and make Celery retry lost ones soon."""
    options = "visibility_timeout=20, unacked_restore_throttle=1"
    task = f"\napp.conf.broker_transport_options.update({options})\n@app.task{NOTE}"
    for name, text in (("tasks.py", task), ("jobs.py", NOTE)):
        (programs.folder / name).write_text(programs.text(name) + text, "utf-8")


def workers_with_delayed_tasks(
    stack: ExitStack, nodes: Nodes, folder: Path, count: int, tasks: int
) -> list[subprocess.Popen[bytes]]:
    """Start `count` Celery workers, and return them once they hold `tasks` delayed tasks."""
    programs = Programs(nodes, folder)
    workers = [
        stack.enter_context(programs.worker("celery", f"--hostname={number}", log=f"{number}.log"))
        for number in range(count)
    ]
    programs.run(f"""
from tasks import app, price
while len(app.control.ping(timeout=1, limit={count})) < {count}:
    pass
for number in range({tasks}):
    price.apply_async((1, 1), task_id=str(number), countdown=500, ignore_result=True)
""")
    with redis.from_url(f"redis://{nodes.node('n2').address}", socket_timeout=60) as db:
        until(lambda: db.hlen("unacked") >= tasks and not db.llen("celery"), within_s=120)
    return workers


def stop_workers(workers: list[subprocess.Popen[bytes]]) -> list[int]:
    """Send SIGTERM to all workers at once, and return their exit statuses."""
    for worker in workers:
        worker.terminate()
    return [worker.wait(300) for worker in workers]
