"""Controls one node's process: starts it, checks readiness, pauses it and stops it.

Invariants:
- Only child processes that have not been reaped are signalled, so a reused pid is never hit.
- The process is stopped by the time `pause` returns.
- A node that leaves its cluster exits by itself. That is not a crash, and the node is not restarted
  until `welcome` is called.
"""

from __future__ import annotations

import http.client
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM
from typing import Literal, TypeAlias

from kvclient.testing._real_time import wait_for_exit
from kvclient.testing.files import FAULTS_VARIABLE, KitError, NodeFiles
from kvclient.testing.ports import HTTP_PORT_OFFSET
from kvproto.process.real_time import monotonic
from kvproto.process.signals import deferred
from kvproto.process.spawn import spawn_node
from kvproto.transport.ready_probe import ReadyResponse, http_connection, poll_starting, probe_ready
from kvproto.transport.tls import TLS

END_S = 20.0
"""Seconds that a node may take to finish its requests, sync and exit."""
_HOST = "127.0.0.1"
_PAUSE_S = 5.0
_POLL_S, _LONGEST_POLL_S = 0.01, 0.1
_CATCH_UP_POLL_S = 0.02
_PAGE_ANSWER_S = 5.0
"""A busy node can take over a second to render its thousands of metrics."""
_LOG_TAIL = 2_000
_ROUTINE_LINE = re.compile(r"^\S+ (DEBUG|INFO) .*\n?", re.MULTILINE)

Standing: TypeAlias = Literal["joining", "inside", "leaving", "outside"]
"""A node's membership state, according to the changes that the test has requested."""


def command_found() -> tuple[str, ...]:
    """Return the command line that runs kvnode.

    This is the `kvnode` next to this Python, or else the one on PATH, or else the Python module,
    which `environment_for` makes importable.
    """
    adjacent = Path(sys.executable).with_name("kvnode")
    if adjacent.exists():
        return (str(adjacent),)
    if found := shutil.which("kvnode"):
        return (found,)
    if importlib.util.find_spec("kvnode") is None:
        raise KitError(
            "kvclient.testing starts real nodes, but the kvnode server is not installed: run "
            "`pip install .` in the root of the kvnode repository, or put `kvnode` on the PATH"
        )
    return (sys.executable, "-m", "kvnode.cli.main")


def environment_for(
    node: NodeFiles, more: Mapping[str, str], program: str = sys.executable
) -> dict[str, str]:
    """Return the environment for `node`: this process's environment, plus the variables in `more`.

    PYTHONPATH is set to this process's `sys.path`, so that kvnode also runs from a source checkout.
    It is left alone if `program` belongs to another virtual environment with its own kvnode.
    """
    environment = {**os.environ, FAULTS_VARIABLE: str(node.faults)}
    if not _has_own_kvnode(program):
        paths = (str(Path(entry).resolve()) for entry in sys.path if entry)
        environment["PYTHONPATH"] = os.pathsep.join(paths)
    return {**environment, **more}


def _has_own_kvnode(program: str) -> bool:
    found = Path(shutil.which(program) or program).absolute()
    for root in (found.parent.parent, found.resolve().parent.parent):
        if (root / "pyvenv.cfg").exists():
            return not root.samefile(sys.prefix) and (root / "bin" / "kvnode").exists()
    return False


class NodeProcess:
    """Manages the process of one node across restarts."""

    def __init__(
        self,
        files: NodeFiles,
        command: Sequence[str],
        environment: Mapping[str, str],
        tls: TLS | None = None,
    ) -> None:
        """Prepare the node without starting it.

        Args:
            files: The node's address and paths.
            command: The node's full command line.
            environment: Additional environment variables.
            tls: The credentials for the node's HTTP port, if it uses TLS.
        """
        self.tls = tls
        self.files = files
        self.is_paused = False
        self.standing: Standing = "inside"
        self._lock = threading.RLock()
        """The lock that is held while starting the node, or while deciding whether it may be
        started.
        """
        self._is_exit_expected = False
        self._is_exit_reported = False
        self._earlier_crashes: list[str] = []
        self._command = [*command]
        self._environment = environment_for(files, environment, *command[:1])
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The pid of the process; None if it is not running."""
        return self._child.pid if self._child is not None and self._child.poll() is None else None

    @property
    def exit_status(self) -> int | None:
        """The last process's exit status (negative for a signal); None if it is running or never
        ran.
        """
        return None if self._child is None else self._child.poll()

    def revive(self) -> int | None:
        """Start the node and return its pid. Return None if it is running or is not a member."""
        with self._lock:
            return self.start() if self.pid is None and self.standing != "outside" else None

    def welcome(self) -> int:
        """Delete the node's data, start it as a joining node, and return its pid.

        Raises:
            KitError: The node is already running.
        """
        with self._lock:
            self._is_exit_expected |= self._has_left
            self.files.wipe()
            self.standing = "joining"
            return self.start()

    def see_off(self) -> None:
        """Mark the node as no longer a member. It exits by itself, and `revive` will skip it."""
        with self._lock:
            self.standing = "outside"

    def start(self) -> int:
        """Start the node, and return its pid.

        Raises:
            KitError: The node is already running.
        """
        if self.pid is not None:
            raise KitError(f"{self.files.id} is already running")
        self._earlier_crashes = self.unreported_crashes()
        self.is_paused = self._is_exit_expected = self._is_exit_reported = False
        self.files.folder.mkdir(0o700, parents=True, exist_ok=True)
        with deferred():
            self._child = spawn_node(self._command, self._environment, self.files.complaints)
        return self._child.pid

    def is_ready(self) -> bool:
        """Return whether the node accepts requests, or is not expected to.

        A node is not expected to if it has left, or if it is up and waiting to be added.

        Raises:
            KitError: The node has died. The message includes the end of its log.
        """
        return self._is_ready_given(self._probe())

    def _is_ready_given(self, response: ReadyResponse | None) -> bool:
        if self.standing == "outside" or self._has_left:
            return True
        if self.pid is None:
            raise self._died()
        return response is not None and (response.is_serving or self.standing == "joining")

    def wait_ready(self, timeout_s: float) -> None:
        """Wait until `is_ready` is true. The timeout begins again whenever a refill advances.

        Raises:
            KitError: The node has died, or the timeout passed.
        """
        for responses in poll_starting([self], NodeProcess._probe, timeout_s):
            if self._is_ready_given(responses[self]):
                return
        raise KitError(f"{self.files.id} is not ready after {timeout_s:.0f} s")

    def wait_caught_up(self, deadline: float) -> None:
        """Wait until the node is ready, but not past a monotonic time."""
        while self.standing == "inside" and self.pid and monotonic() < deadline:
            if (response := self._probe()) is not None and not response.why_not_ready:
                return
            time.sleep(_CATCH_UP_POLL_S)

    def _probe(self) -> ReadyResponse | None:
        if self.pid is None:
            return None
        return probe_ready(http_connection(_HOST, self._http_port, self.tls))

    @property
    def _http_port(self) -> int:
        return self.files.port + HTTP_PORT_OFFSET

    def refuse_crash(self) -> None:
        """Raise KitError, with the end of the node's log, if the node has exited unexpectedly."""
        if self._has_crashed:
            raise self._died()

    def unreported_crashes(self) -> list[str]:
        """Describe the unexpected exits, also before restarts, that no KitError has reported."""
        # A node exits with 0 only on request, for example after `kvnode remove`.
        is_new = self._has_crashed and self.exit_status != 0 and not self._is_exit_reported
        return self._earlier_crashes + ([self._describe_exit()] if is_new else [])

    def report_crashes(self) -> list[str]:
        """Return the `unreported_crashes`, which then count as reported."""
        crashes, self._earlier_crashes = self.unreported_crashes(), []
        self._is_exit_reported |= self._has_crashed
        return crashes

    def problems(self) -> str:
        """Return the last warnings and errors of the node's log, and how the node has exited."""
        text = _ROUTINE_LINE.sub("", self.files.log_text())[-2 * _LOG_TAIL :]
        if (status := self.exit_status) is not None:
            how = f"was ended by signal {-status}" if status < 0 else f"exited with status {status}"
            text += f"{self.files.id} {how}{', unexpectedly' * self._has_crashed}\n"
        return text

    def page(self, path: str) -> str:
        """Return the body of the page at `path` on the node's HTTP port.

        Raises:
            KitError: The node does not respond.
        """
        try:
            return self._http_get(path, _PAGE_ANSWER_S)[1]
        except (OSError, http.client.HTTPException) as error:
            raise KitError(f"{self.files.id} does not answer: {error}") from error

    def signal(self, number: int) -> None:
        """Send the signal `number` to the node. SIGTERM also resumes a paused node.

        Raises:
            KitError: The node is not running.
        """
        if self._has_left:
            return  # it has just left the cluster and exited
        if self.pid is None:
            raise KitError(f"{self.files.id} is not running")
        assert self._child is not None
        self._is_exit_expected |= number not in (SIGSTOP, SIGCONT)
        self._child.send_signal(number)
        if number == SIGTERM:
            self._child.send_signal(SIGCONT)  # a stopped process cannot handle SIGTERM
        if number in (SIGTERM, SIGCONT):
            self.is_paused = False

    def pause(self) -> None:
        """Suspend the node with SIGSTOP, and wait until it has stopped. Idempotent.

        Raises:
            KitError: The node is not running, or does not stop in time.
        """
        self.signal(SIGSTOP)
        if self.is_paused:
            return  # waitpid reports each stop only once
        deadline = monotonic() + _PAUSE_S
        while not (self._has_left or self._has_stopped()):
            if monotonic() > deadline:
                raise KitError(f"{self.files.id} did not stop after SIGSTOP")
            time.sleep(_POLL_S)
        self.is_paused = True

    def resume(self) -> None:
        """Resume the node with SIGCONT.

        Raises:
            KitError: The node is not running.
        """
        self.signal(SIGCONT)

    def wait(self, timeout_s: float = END_S) -> bool:
        """Wait up to `timeout_s` for the process to exit, and return whether it did."""
        return self._child is None or wait_for_exit(self._child, timeout_s)

    def strike(self) -> None:
        """Send SIGKILL if the node is running, without waiting for it to exit."""
        if self._child is not None:
            self._is_exit_expected = True
            self._child.send_signal(SIGKILL)  # does nothing if it has already exited

    def kill(self) -> None:
        """Send SIGKILL if the node is running, and wait for it to exit.

        Raises:
            KitError: The node did not exit in time.
        """
        self.strike()
        if not self.wait():
            raise KitError(f"{self.files.id} did not exit after SIGKILL")

    @property
    def _has_left(self) -> bool:
        """Whether the node has exited because it is no longer a member."""
        if self.standing in ("joining", "inside") or self.exit_status is None:
            return False
        if self.exit_status == 0:
            return True
        # A node that refuses to start has only its message to give the reason.
        return "was removed" in self.files.complaints.read_text("utf-8")

    @property
    def _has_crashed(self) -> bool:
        return self.exit_status is not None and not (self._is_exit_expected or self._has_left)

    def _died(self) -> KitError:
        self._is_exit_reported = True
        return KitError(self._describe_exit())

    def _describe_exit(self) -> str:
        return f"{self.files.id} died ({self.exit_status}): {self.files.log_text()[-_LOG_TAIL:]}"

    def _http_get(self, path: str, timeout_s: float) -> tuple[int, str]:
        connection = http_connection(_HOST, self._http_port, self.tls, timeout_s)
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def _has_stopped(self) -> bool:
        assert self._child is not None
        died = KitError(f"{self.files.id} died while being paused")
        try:
            # Use waitpid, which also reaps an exited child. waitid could avoid that, but macOS has
            # it only since Python 3.13.
            pid, status = os.waitpid(self._child.pid, os.WUNTRACED | os.WNOHANG)
        except ChildProcessError as error:
            raise died from error
        if pid and not os.WIFSTOPPED(status):
            # Save the exit status, because waitpid reports it only once.
            self._child.returncode = os.waitstatus_to_exitcode(status)
            raise died
        return pid != 0


def responsive(nodes: Mapping[str, NodeProcess]) -> list[NodeProcess]:
    """Return the members that are running and not paused."""
    members = (node for node in nodes.values() if node.standing != "outside")
    return [node for node in members if node.pid is not None and not node.is_paused]


def figure(page: str, metric: str) -> float:
    """Return the value of an unlabelled metric.

    Args:
        page: Metrics in the Prometheus text format.
        metric: The metric's name, without `kvnode_` and `_total`.

    Raises:
        KitError: The page has no such metric.
    """
    found = re.search(rf"^kvnode_{re.escape(metric)}(?:_total)? (\S+)$", page, re.MULTILINE)
    if found is None:
        raise KitError(f"no metric {metric!r}")
    return float(found[1])


def until(is_so: Callable[[], bool], timeout_s: float, otherwise: str) -> None:
    """Poll until a condition is true.

    Args:
        is_so: The condition.
        timeout_s: The maximum time to wait.
        otherwise: The start of the error message.

    Raises:
        KitError: The timeout passed.
    """
    began = monotonic()
    while not is_so():
        waited_s = monotonic() - began
        if waited_s > timeout_s:
            raise KitError(f"{otherwise} after {timeout_s:.0f} s")
        time.sleep(min(max(_POLL_S, waited_s / 10), _LONGEST_POLL_S))
