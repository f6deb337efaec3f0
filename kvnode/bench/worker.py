"""A load generator process, which sends requests to a store and records the results.

    python -m kvnode.bench.worker MODULE:FUNCTION WHERE [--options JSON] [--loop uvloop|asyncio]

The parent (kvnode/bench/workers.py) sends one JSON object per line on stdin: `{"run": job}` or
`{"stop": ...}`. The worker writes `{"ready": ...}` once it is connected, `{"so_far": ...}` every
second during a run, and `{"done": ...}` at the end of a run. It exits when stdin is closed.

A run that is stopped early still reports its results. The worker measures its own CPU time.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from kvnode.bench.loops import Run
from kvnode.bench.store import Options, StoreDriver, named
from kvnode.bench.workload import Job

PROGRESS_INTERVAL_S = 1.0
_LINE_MAX = 1 << 20
Report: TypeAlias = Callable[[dict[str, Any]], None]
Commands: TypeAlias = "asyncio.Queue[Mapping[str, Any] | None]"
"""The queue of commands from the parent. None marks the end of the input."""


async def run_job(store: StoreDriver, job: Job, commands: Commands, report: Report) -> None:
    """Run one job and report its results. Any command, or the end of input, stops it early."""
    run = Run(store, job, clock=time.perf_counter_ns)
    before = store.counters()
    cpu_s = time.process_time()
    reporting = asyncio.create_task(_report_progress(run, report))
    listening = asyncio.create_task(_stop_on_command(run, commands))
    elapsed_s = await run.run()
    cpu_s = time.process_time() - cpu_s
    for task in (reporting, listening):
        task.cancel()
    await asyncio.gather(reporting, listening, return_exceptions=True)
    rises = {name: count - before.get(name, 0) for name, count in store.counters().items()}
    metrics = {"elapsed_s": elapsed_s, "cpu_s": cpu_s, "client": rises}
    report({"done": metrics | {"tally": run.tally.to_json()}})


async def _report_progress(run: Run, report: Report) -> None:
    """Report the totals of successful and failed operations every second."""
    while True:
        await asyncio.sleep(PROGRESS_INTERVAL_S)
        failed = sum(run.tally.faults.values())
        report({"so_far": {"done": run.tally.operations, "failed": failed}})


async def _stop_on_command(run: Run, commands: Commands) -> None:
    if await commands.get() is None:
        commands.put_nowait(None)  # The main loop must see the end of the input too.
    run.stop()


async def serve(adapter: str, where: str, options: Options) -> None:
    """Connect to the store, and execute the commands on stdin until it is closed."""
    store = await named(adapter)(where, options)
    commands: Commands = asyncio.Queue()
    reading = asyncio.create_task(_read_into(commands))
    try:
        _write_message({"ready": {}})
        while (command := await commands.get()) is not None:
            if "run" in command:
                await run_job(store, Job(**command["run"]), commands, _write_message)
        await reading
    finally:
        await store.close()


async def _read_into(commands: Commands) -> None:
    reader = asyncio.StreamReader(limit=_LINE_MAX)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        commands.put_nowait(json.loads(line))
    commands.put_nowait(None)


def _write_message(what: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Parse the arguments and run the worker."""
    parser = argparse.ArgumentParser(prog="kvnode.bench.worker")
    parser.add_argument("adapter")
    parser.add_argument("where")
    parser.add_argument("--options", type=json.loads, default={})
    parser.add_argument("--loop", choices=("uvloop", "asyncio"), default="uvloop")
    arguments = parser.parse_args()
    serving = serve(arguments.adapter, arguments.where, arguments.options)
    if arguments.loop == "asyncio":
        asyncio.run(serving)
        return
    import uvloop  # noqa: PLC0415 (not needed with --loop asyncio)

    uvloop.run(serving)


if __name__ == "__main__":
    main()
