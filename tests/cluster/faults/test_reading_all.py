"""Scans, exports and backs up all keys while one node is killed and another is paused.

`python -m tests.soak listing` uses a million keys, and takes a quarter of an hour on an idle
machine. Client latency during the command is compared with that before and after it, once the
nodes' background work is done. Disks can stall for seconds regardless of load, so the test asserts
on the median of the p99 of five-second windows. It also reports the overall p99.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from shutil import disk_usage
from statistics import median
from tempfile import TemporaryDirectory

import pytest

from kvclient.testing import Cluster
from kvnode.cli.backup.folder import BackupFolder
from kvnode.cli.backup.segments import keys_of
from tests.support.measurements import report_measurements
from tests.support.processes import tripwire
from tests.support.processes.nodes import environment, until
from tests.support.scale import is_soak, lasting, scaled, soak_bound
from tests.support.workloads.pressure import Pressure, Tally, worked_s

pytestmark = [pytest.mark.slow, pytest.mark.long]

PREFIX = b"listed:"
_WITHIN_S = 600.0
_MEMORY, _ROOM = Path("/dev/shm"), 2 << 30
_STRETCH_S = 5
_IDLE_S = 0.2
"""The CPU seconds per second that five idle nodes use."""


def listed(out: Path) -> Iterator[bytes]:
    with out.open("rb") as lines:
        yield from map(bytes.rstrip, lines)


def exported(out: Path) -> Iterator[bytes]:
    with out.open("rb") as lines:
        for line in lines:
            yield json.loads(line)["key"].encode()


def backed_up(out: Path) -> Iterator[bytes]:
    folder = BackupFolder(out)
    (snapshot,) = folder.names()
    (space,) = folder.load(snapshot).keyspaces
    for name in space.segments:
        yield from (saved.key for saved in keys_of(folder.read(name)))


COMMANDS: dict[str, tuple[list[str], Callable[[Path], Iterator[bytes]]]] = {
    "listing": (["keys", PREFIX.decode()], listed),
    "export": (["export", PREFIX.decode()], exported),
    "backup": (["backup"], backed_up),
}
"""For each command, its arguments and the function that extracts the keys from its output."""


@pytest.fixture(scope="module")
def filled() -> Iterator[tuple[Cluster, int]]:
    count = lasting(5_000, soak_s=1_000_000)  # The soak's share also scales the number of keys.
    with Cluster(5, links=False) as cluster:
        with cluster.client(timeout=60.0, session=False) as db:
            db.put_many((PREFIX + b"%07d" % number, b"v" * 100) for number in range(count))
        if is_soak():
            await_calm(cluster)
        yield cluster, count


@pytest.fixture
def out(tmp_path: Path) -> Iterator[Path]:
    """Provide an output path, in memory if possible, so that the output does not slow the nodes'
    disk.
    """
    has_room = _MEMORY.is_dir() and disk_usage(_MEMORY).free > _ROOM
    with TemporaryDirectory(dir=_MEMORY if has_room else tmp_path) as folder:
        yield Path(folder) / "out"


@pytest.mark.timeout(3_000)
@pytest.mark.parametrize("what", COMMANDS)
def test_every_key_is_returned_once_with_one_node_killed_and_one_paused(
    filled: tuple[Cluster, int], out: Path, what: str
) -> None:
    cluster, count = filled
    words, keys = COMMANDS[what]
    usual = asyncio.run(load_on(cluster, lasting(1, soak_s=30)))
    began = time.monotonic()
    with ThreadPoolExecutor(2) as pool:
        process, is_loaded = command(cluster, words, out), threading.Event()
        done = pool.submit(finish, process)
        failing = pool.submit(fail, cluster, process, is_loaded)
        meanwhile = asyncio.run(load_on(cluster, until_done=done, on_begin=is_loaded.set))
        took_s = time.monotonic() - began
    failing.result().join()
    memory = {name: peak_mib(cluster.pid(name)) for name in cluster.running}
    cluster.start("n5")
    cluster.wait_linked()
    if is_soak():
        await_calm(cluster)
        usual += asyncio.run(load_on(cluster, lasting(1, soak_s=30)))

    returned = bytearray(count)
    for key in keys(out):
        if key.startswith(PREFIX):
            number = int(key.removeprefix(PREFIX))
            returned[number] = min(returned[number] + 1, 2)
    report_measurements(
        what,
        keys=count,
        took_s=round(took_s, 1),
        missing=returned.count(0),
        twice=returned.count(2),
        client_mib=done.result(),
        most_of_a_node_mib=max(memory.values()),
        usual_p99_ms=round(1_000 * joined(usual).percentile("ok", 0.99), 1),
        meanwhile_p99_ms=round(1_000 * joined(meanwhile).percentile("ok", 0.99), 1),
        usual_typical_ms=round(1_000 * typical_p99(usual), 1),
        meanwhile_typical_ms=round(1_000 * typical_p99(meanwhile), 1),
    )
    assert returned == bytes([1]) * count
    assert joined(usual + meanwhile).outcomes.keys() == {"ok"}, joined(meanwhile).outcomes
    soak_bound("typical p99, in seconds", typical_p99(meanwhile), at_most=2 * typical_p99(usual))


def command(cluster: Cluster, words: list[str], out: Path) -> subprocess.Popen[bytes]:
    """Start a command that writes all keys to a file or a directory.

    The command suspends itself after its first key, and `fail` resumes it.

    It runs in its own session. Linux shares CPU time between sessions, so the command then does not
    starve the clients that measure latency.
    """
    where = ["--seeds", cluster.seeds, "--timeout", "60"]
    into = [str(out)] if words == ["backup"] else []
    with (out.with_name("log") if into else out).open("wb") as file:
        return subprocess.Popen(
            [*tripwire.program(after=1, signal=signal.SIGSTOP), *words, *into, *where],
            stdin=subprocess.DEVNULL,
            stdout=file,
            env=environment(),
            start_new_session=True,
        )


def finish(process: subprocess.Popen[bytes]) -> int:
    """Wait for a command that must succeed, and return its peak memory in MiB."""
    most = 0
    while process.poll() is None:
        # Sample, because the peak reported at exit includes this process, from which it forked.
        most = max(most, peak_mib(process.pid))
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.1)
    assert process.returncode == 0
    return most


def fail(
    cluster: Cluster, process: subprocess.Popen[bytes], is_loaded: threading.Event
) -> threading.Timer:
    """Kill one node and pause another while the command is suspended and the clients are working.

    Then resume the command, and return the timer that resumes the paused node.
    """
    try:
        until(lambda: is_suspended(process), within_s=_WITHIN_S, what="the first key")
        assert is_loaded.wait(_WITHIN_S)
        cluster.kill("n5")
        cluster.pause("n4")
    finally:
        process.send_signal(signal.SIGCONT)
    timer = threading.Timer(scaled(1, soak=3), cluster.resume, ("n4",))
    timer.start()
    return timer


def is_suspended(process: subprocess.Popen[bytes]) -> bool:
    assert process.poll() is None, "the command failed before its first key"
    return "\nState:\tT" in Path(f"/proc/{process.pid}/status").read_text()


def await_calm(cluster: Cluster) -> None:
    """Wait until compaction and anti-entropy are done, and the nodes are nearly idle."""

    def is_calm() -> bool:
        pids = [cluster.pid(name) for name in cluster.running]
        before = worked_s(pids)
        time.sleep(1)  # Measure their CPU time over one second.
        return worked_s(pids) - before < _IDLE_S

    until(is_calm, within_s=_WITHIN_S, what="nodes with nothing to do")


async def load_on(
    cluster: Cluster,
    seconds: float = 0,
    until_done: Future[int] | None = None,
    on_begin: Callable[[], None] = lambda: None,
) -> list[Tally]:
    """Apply a light load for `seconds` or until `until_done`, and return a tally per window.

    Twice a second, the load waits for its outstanding requests.
    """
    tallies: list[Tally] = []
    steps = scaled(2, soak=2 * _STRETCH_S)
    async with cluster.async_client(timeout=20.0) as client:
        pressure = Pressure(client)
        await pressure.prepare()
        end = time.monotonic() + seconds
        on_begin()
        while not tallies or (
            time.monotonic() < end if until_done is None else not until_done.done()
        ):
            load = [await pressure.open(scaled(100, soak=300), 0.5) for _ in range(steps)]
            tallies.append(joined(load))
    return tallies


def joined(tallies: list[Tally]) -> Tally:
    """Return the tallies merged into one."""
    total = Tally()
    for tally in tallies:
        total.outcomes.update(tally.outcomes)
        total.took_s.setdefault("ok", []).extend(tally.took_s.get("ok", []))
    return total


def typical_p99(tallies: list[Tally]) -> float:
    """Return the median of the windows' p99 latencies, in seconds."""
    return median(tally.percentile("ok", 0.99) for tally in tallies)


def peak_mib(pid: int) -> int:
    """Return a process's peak resident memory in MiB, or 0 if it has exited."""
    try:
        text = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return int((re.findall(r"VmHWM:\s+(\d+)", text) or [0])[0]) // 1024
