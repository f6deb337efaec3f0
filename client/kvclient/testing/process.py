"""One node's process: started, asked whether it is ready, paused, ended.

Laws: only processes that we started are signalled, and only while they have not been waited for, so
that a pid is never another's; a pause has happened when the call returns; who leaves its cluster
ends by itself, which is no crash, and is not started again until it is welcome.
Tests: tests/unit/client/test_testing_process.py.
"""

from __future__ import annotations

import contextlib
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

from kvclient.testing.files import FAULTS_VARIABLE, KitError, NodeFiles
from kvclient.testing.ports import HTTP_PORT_OFFSET
from kvproto.tls import TLS

END_S = 20.0
"""A stopping node drains and syncs; past this it is killed."""
_PAUSE_S = 5.0
_POLL_S, _LONGEST_POLL_S = 0.01, 0.1
_ANSWER_S = 1.0
_LAST_WORDS = 2_000
_REMOVED = "was removed"
"""What a node says that learns at its start that it has left."""

Standing: TypeAlias = Literal["joining", "inside", "leaving", "outside"]
"""Of a node to its cluster, as far as we have asked for it."""


def command_found() -> tuple[str, ...]:
    """Return how to call kvnode: the command beside this Python, else on the path, else its module.

    The module is found wherever this Python finds modules; see `environment_for`.
    """
    beside = Path(sys.executable).with_name("kvnode")
    if beside.exists():
        return (str(beside),)
    if found := shutil.which("kvnode"):
        return (found,)
    if importlib.util.find_spec("kvnode") is None:
        raise KitError(
            "kvclient.testing starts real nodes, but the kvnode server is not installed: run "
            "`pip install .` in the root of the kvnode repository, or put `kvnode` on the PATH"
        )
    return (sys.executable, "-m", "kvnode.cli.main")


def environment_for(node: NodeFiles, more: Mapping[str, str]) -> dict[str, str]:
    """Return our environment, with what we import on the path: a checkout works too."""
    path = os.pathsep.join(str(Path(entry).resolve()) for entry in sys.path if entry)
    return {**os.environ, "PYTHONPATH": path, FAULTS_VARIABLE: str(node.faults), **more}


class NodeProcess:
    """The process of one node, or its absence."""

    def __init__(
        self,
        files: NodeFiles,
        command: Sequence[str],
        environment: Mapping[str, str],
        tls: TLS | None = None,
    ) -> None:
        """Start nothing yet. `command` is all that the process is called with; `tls` is shown to
        its HTTP side, if that speaks TLS."""
        self._tls = tls
        self.files = files
        self.is_paused = False
        self.standing: Standing = "inside"
        self._lock = threading.RLock()
        """Held by who starts it, or decides whether it may be started."""
        self._is_told_to_end = False
        self._command = [*command]
        self._environment = environment_for(files, environment)
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The pid of the living process."""
        return self._child.pid if self._child is not None and self._child.poll() is None else None

    @property
    def exit_status(self) -> int | None:
        """How the last process ended: 0, 3, -9; None while it runs or if there was none."""
        return None if self._child is None else self._child.poll()

    def revive(self) -> int | None:
        """Start it, unless it runs or is outside; return its pid if it was started."""
        with self._lock:
            return self.start() if self.pid is None and self.standing != "outside" else None

    def welcome(self) -> int:
        """Start it without any data, as one that is to join; return its pid."""
        with self._lock:
            self.files.wipe()
            self.standing = "joining"
            return self.start()

    def see_off(self) -> None:
        """It is no member any more: it ends by itself, and stays away."""
        with self._lock:
            self.standing = "outside"

    def start(self) -> int:
        """Start it; return its pid. Raises: KitError if it runs already."""
        if self.pid is not None:
            raise KitError(f"{self.files.id} runs already")
        self.is_paused = self._is_told_to_end = False
        self.files.folder.mkdir(parents=True, exist_ok=True)
        with self.files.complaints.open("wb") as complaints:
            self._child = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,  # what is there is in its log
                stderr=complaints,
                start_new_session=True,  # Ctrl-C is for us
                env=self._environment,
            )
        return self._child.pid

    def is_ready(self) -> bool:
        """Tell whether it takes requests, or need not: it has left, or waits to be added, which may
        have to wait for other changes.

        Raises: KitError, with its last words, if it has died.
        """
        if self.standing == "outside" or self._has_left:
            return True
        if self.pid is None:
            raise self._died()
        try:
            return self._ask("/ready")[0] == http.client.OK or self.standing == "joining"
        except (OSError, http.client.HTTPException):
            return False

    def refuse_crash(self) -> None:
        """Raise KitError, with its last words, if it has ended and we did not tell it to."""
        is_expected = self._is_told_to_end or self._has_left
        if self.exit_status is not None and not is_expected:
            raise self._died()

    def page(self, path: str) -> str:
        """Return a page of its HTTP side. Raises: KitError, if it does not answer."""
        try:
            return self._ask(path)[1]
        except (OSError, http.client.HTTPException) as error:
            raise KitError(f"{self.files.id} does not answer: {error}") from error

    def signal(self, number: int) -> None:
        """Send a signal; SIGTERM also wakes it. Raises: KitError if it does not run."""
        if self._has_left:
            return  # a moment ago
        if self.pid is None:
            raise KitError(f"{self.files.id} does not run")
        assert self._child is not None
        self._is_told_to_end |= number not in (SIGSTOP, SIGCONT)
        self._child.send_signal(number)
        if number == SIGTERM:
            self._child.send_signal(SIGCONT)  # halted it could not obey
        if number in (SIGTERM, SIGCONT):
            self.is_paused = False

    def pause(self) -> None:
        """Halt it, as a machine that hangs; return once it is halted, also if it was before."""
        self.signal(SIGSTOP)
        if self.is_paused:
            return  # the system tells of each halt once
        deadline = time.monotonic() + _PAUSE_S
        while not (self._has_left or self._has_stopped()):
            if time.monotonic() > deadline:
                raise KitError(f"{self.files.id} does not halt")
            time.sleep(_POLL_S)
        self.is_paused = True

    def resume(self) -> None:
        """Let it go on."""
        self.signal(SIGCONT)

    def wait(self, timeout_s: float = END_S) -> bool:
        """Wait for its end; return whether it came."""
        if self._child is None:
            return True
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(timeout_s)
        return self._child.poll() is not None

    def strike(self) -> None:
        """SIGKILL it, if it runs, and do not wait for its end."""
        if self._child is not None:
            self._is_told_to_end = True
            self._child.send_signal(SIGKILL)  # does nothing, if it has ended meanwhile

    def kill(self) -> None:
        """SIGKILL it, if it runs, and wait for its end."""
        self.strike()
        if not self.wait():
            raise KitError(f"{self.files.id} survives SIGKILL")

    @property
    def _has_left(self) -> bool:
        """Whether it has ended as one that is no member any more."""
        if self.standing in ("joining", "inside") or self.exit_status is None:
            return False
        return self.exit_status == 0 or _REMOVED in self.files.complaints.read_text("utf-8")

    def _died(self) -> KitError:
        said = self.files.log_text()[-_LAST_WORDS:]
        return KitError(f"{self.files.id} died ({self.exit_status}): {said}")

    def _ask(self, path: str) -> tuple[int, str]:
        connection = self._connection("127.0.0.1", self.files.port + HTTP_PORT_OFFSET)
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def _connection(self, host: str, port: int) -> http.client.HTTPConnection:
        if self._tls is None:
            return http.client.HTTPConnection(host, port, timeout=_ANSWER_S)
        context = self._tls.context()
        return http.client.HTTPSConnection(host, port, timeout=_ANSWER_S, context=context)

    def _has_stopped(self) -> bool:
        assert self._child is not None
        died = KitError(f"{self.files.id} died instead of halting")
        try:
            # Not waitid, which tells of halts alone: macOS has it only since Python 3.13.
            pid, status = os.waitpid(self._child.pid, os.WUNTRACED | os.WNOHANG)
        except ChildProcessError as error:
            raise died from error
        if pid and not os.WIFSTOPPED(status):
            self._child.returncode = os.waitstatus_to_exitcode(status)  # nobody is told again
            raise died
        return pid != 0


def figure(page: str, metric: str) -> float:
    """Return a figure of a page in the form of Prometheus. Raises: KitError, if it has none."""
    found = re.search(rf"^kvnode_{re.escape(metric)}(?:_total)? (\S+)$", page, re.MULTILINE)
    if found is None:
        raise KitError(f"no metric {metric!r}")
    return float(found[1])


def until(is_so: Callable[[], bool], timeout_s: float, otherwise: str) -> None:
    """Return once it is so. Raises: KitError, with what is not."""
    began = time.monotonic()
    while not is_so():
        waited_s = time.monotonic() - began
        if waited_s > timeout_s:
            raise KitError(f"{otherwise} after {timeout_s:.0f} s")
        time.sleep(min(max(_POLL_S, waited_s / 10), _LONGEST_POLL_S))
