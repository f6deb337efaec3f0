"""`python -m tests.soak.celery_kills`: runs Celery tasks while nodes are killed one at a time.

The application is that of docs/redis/recipes.md, with the Sentinel transport. Each task appends
its number to a file, so the count does not depend on the store. The producer sends a task again if
sending it fails. The exit status is 1 if a task never ran, or if a worker has exited.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import cycle
from pathlib import Path

import redis

from tests.support.measurements import report_measurements
from tests.support.processes.nodes import NO_SUSPICION, Nodes
from tests.support.workloads.job_queues import Programs

STALL_S = 90
"""How long to wait for any further task."""
IN_DOUBT_S = 40
"""A little more than the time after which a pop that is in doubt is undone."""
TASK = """
app.conf.broker_transport_options.update(visibility_timeout=20, unacked_restore_throttle=1)


@app.task
def note(number):
    with open("ran", "a") as file:
        file.write(f"{number}\\n")
    return number
"""
PRODUCER = """
import os, time
from tasks import note

for number in range({tasks}):
    # A short backlog keeps the producer, and not only the workers, busy during every kill.
    while number > open("ran").read().count("\\n") + 50 and not os.path.exists("stop"):
        time.sleep(0.02)
    while not os.path.exists("stop"):
        try:
            note.delay(number)
            break
        except Exception as error:
            with open("resent", "a") as file:
                file.write(f"{{number}} {{error!r}}\\n")
            time.sleep(0.1)
"""


def _wait_for(programs: Programs, count: int) -> bool:
    """Wait until `count` different tasks have run. Return False if they stop running before."""
    seen, progress_at = 0, time.monotonic()
    while seen < count and time.monotonic() < progress_at + STALL_S:
        time.sleep(0.05)
        if (now := len(set(programs.text("ran").split()))) > seen:
            seen, progress_at = now, time.monotonic()
    return seen >= count


def run(folder: Path, tasks: int, kills: int, *, is_graceful: bool) -> bool:
    """Run the scenario in a directory, report its counts, and return whether it has passed."""
    with ExitStack() as stack:
        # The counts of lost and repeated tasks must be due to the kills alone.
        nodes = stack.enter_context(closing(Nodes(folder / "cluster", 3, settings=NO_SUSPICION)))
        nodes.start()
        nodes.wait_linked()
        programs = Programs(nodes, folder)
        (folder / "tasks.py").write_text(programs.text("tasks.py") + TASK, "utf-8")
        for name in ("ran", "resent"):
            (folder / name).touch()
        workers = [
            stack.enter_context(programs.worker("celery", f"--hostname={name}", log=f"{name}.log"))
            for name in ("first", "second")
        ]
        thread = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback((folder / "stop").touch)
        producer = thread.submit(programs.run, PRODUCER.format(tasks=tasks), timeout_s=3_600)
        share, killed = tasks / (2 * kills + 2), 0
        for name in cycle(nodes.ids):
            if killed == kills or not _wait_for(programs, round(share * (2 * killed + 1))):
                break
            (nodes.stop if is_graceful else nodes.kill)(name)
            killed += 1
            _wait_for(programs, round(share * 2 * killed))
            nodes.start(name)
            nodes.wait_linked()
        if _wait_for(programs, tasks):
            producer.result()
            _wait_until_nothing_can_run_again(nodes)
        exited = sum(worker.poll() is not None for worker in workers)
    runs = Counter(programs.text("ran").split())
    report_measurements(
        f"Celery while nodes are {'stopped' if is_graceful else 'killed'}",
        tasks=tasks,
        kills=killed,
        never_ran=tasks - len(runs),
        ran_more_than_once=sum(count > 1 for count in runs.values()),
        sent_again=len({line.split()[0] for line in programs.text("resent").splitlines()}),
        workers_exited=exited,
    )
    return len(runs) == tasks and not exited


def _wait_until_nothing_can_run_again(nodes: Nodes) -> None:
    """Wait for the pops that are in doubt, and for the tasks that Celery has not acknowledged."""
    time.sleep(IN_DOUBT_S)
    ends_at = time.monotonic() + STALL_S
    with redis.from_url(f"redis://{nodes.local.addresses[0]}") as db:
        while (db.llen("celery") or db.hlen("unacked")) and time.monotonic() < ends_at:
            time.sleep(1)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.celery_kills", description=__doc__)
    parser.add_argument("--tasks", type=int, default=2_000, help="the number of tasks (2,000)")
    parser.add_argument("--kills", type=int, default=6, help="the number of kills (6)")
    parser.add_argument("--stop", action="store_true", help="send SIGTERM instead of SIGKILL")
    parser.add_argument("--keep", type=Path, help="a new directory that keeps the logs")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        (folder := args.keep or Path(name)).mkdir(exist_ok=not args.keep)
        return 0 if run(folder.resolve(), args.tasks, args.kills, is_graceful=args.stop) else 1


if __name__ == "__main__":
    sys.exit(main())
