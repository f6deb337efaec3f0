"""`kvnode start`, `restart` and `kill`: act on some nodes of a local cluster.

All ids are checked before any node is touched, and the nodes start or stop together.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Sequence

from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster.local import CONFIG_FILE, KILL_TIMEOUT_S, LocalCluster
from kvnode.cli.cluster.process import Process
from kvnode.cli.cluster.starting import wait_started, warn_of_ignored_settings
from kvnode.cli.errors import FAILED, CommandError
from kvnode.runtime.settings import config


def start(arguments: Arguments) -> int:
    """Start or resume nodes, and wait until they serve requests."""
    cluster = LocalCluster.open(arguments.data)
    return _start(cluster, cluster.known(arguments.ids))


def restart(arguments: Arguments) -> int:
    """Stop nodes gracefully if they are running, and start them again."""
    cluster = LocalCluster.open(arguments.data)
    names = cluster.known(arguments.ids)
    config.load(cluster.directory / CONFIG_FILE)  # With an invalid file, they would stay down.
    again = command_line(f"restart {' '.join(names)}", cluster.directory)
    interrupts.set_outcome(f"{', '.join(names)} may have stopped: run `{again}` again")
    with cluster.lock():
        if killed := cluster.stop(names):
            late = terminal.count(killed, "node")
            print(f"kvnode: {late} did not stop in time and had to be killed", file=sys.stderr)
    return _start(cluster, names)


def _start(cluster: LocalCluster, names: Sequence[str]) -> int:
    began = time.monotonic()
    interrupts.set_outcome(
        lambda: "; ".join(
            f"{name} is running, but may not be ready yet"
            if name in cluster.living()
            else f"{name} is not running"
            for name in names
        )
    )
    started, woken = cluster.start(names), cluster.wake(names)

    def show_state(name: str, state: str) -> None:
        how = "was suspended and has resumed" if name in woken else "is already running"
        if name in started:
            how = f"{state} in {terminal.seconds(time.monotonic() - began)}"
        if state != "down":
            print(f"{name} {how} (pid {cluster.pids()[name]})", flush=True)

    def show_delay(name: str, why: str) -> None:
        print(f"kvnode: waiting for {name}: {why}", file=sys.stderr)

    outcome = wait_started(cluster, names, show_state, show_delay)
    outcome.warn()
    if outcome.failed:
        return FAILED
    warn_of_ignored_settings(cluster)
    return 0


def kill(arguments: Arguments) -> int:
    """Send a signal to nodes."""
    cluster = LocalCluster.open(arguments.data)
    number = signal.Signals(arguments.signal)
    for name, one in send_signal(cluster, cluster.known(arguments.ids), number).items():
        print(f"{name} (pid {one.pid}) got {number.name}")
    return 0


def send_signal(
    cluster: LocalCluster, names: Sequence[str], number: signal.Signals
) -> dict[str, Process]:
    """Signal nodes, and return their processes. After SIGKILL or SIGTERM, wait until they exit.

    Raises:
        CommandError: A node is not running, so none was signalled, or a node does not exit.
    """
    processes: dict[str, Process] = {}
    for name in names:
        if (running := cluster.nodes[name].process()) is None:
            again = command_line(f"start {name}", cluster.directory)
            others = ", so no node got the signal" if len(names) > 1 else ""
            raise CommandError(f"{name} is not running{others}: `{again}` starts it")
        processes[name] = running
    with interrupts.deferred():
        for one in processes.values():
            one.send(number)
            if number == signal.SIGTERM:
                one.send(signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
        interrupts.set_outcome(f"{', '.join(names)} got {number.name}, and may still be running")
    wait_s = cluster.stop_timeout_s if number == signal.SIGTERM else KILL_TIMEOUT_S
    for name, one in processes.items():
        if number in {signal.SIGKILL, signal.SIGTERM} and not one.wait(wait_s):
            raise CommandError(f"{name} (pid {one.pid}) is still running after {wait_s:.0f} s")
    return processes
