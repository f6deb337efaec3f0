"""Starts kvnode processes quickly, by forking a server that has already imported all modules.

A cluster test starts about ten processes, nodes and commands, and each one would spend most of its
startup CPU time on the same imports.

The `kvnode` command, in any spelling, and its wrappers in `_WRAPPERS` are forked, provided that
they have no terminal and that the environment variables which Python itself reads match the
server's. Other processes start normally. So do all processes in a soak, and on systems other than
Linux, which lack subreapers.

Invariants:
- A forked process is a child of the test process, and has the requested streams, environment,
  working directory and session.
- A forked process can restart itself from its own command line.

Normal startup is covered by tests/cluster/cli/test_serve.py, test_command.py and test_readme.py, in
which commands start the nodes.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import inspect
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvclient.testing.process import command_found
from tests.support.scale import is_soak

_WRAPPERS = (
    "tests.support.processes.buggy_node",
    "tests.support.processes.journaled",
    "tests.support.processes.tripwire",
)
_COMMANDS = {
    (sys.executable, "-m", "kvnode.cli.main"): "kvnode",
    command_found(): "kvnode",
    **{(sys.executable, "-m", module): module for module in _WRAPPERS},
}
_IMPORTED = (
    "kvclient",
    "kvnode.cli.admin_rpc",
    "kvnode.cli.cluster.serve",
    "kvnode.cli.dispatch",
    "kvnode.cli.terminal",
    "kvnode.runtime.admin.http",
    "kvnode.runtime.admin.readiness",
    "kvnode.lifecycle.serve",
    "kvnode.lifecycle.server",
    "uvloop",
)
_READ_BY_PYTHON = ("PYTHON", "LANG", "LC_", "LD_")
_SET_CHILD_SUBREAPER = 36
_REQUEST_BYTES = 1 << 20
_EXECUTE = inspect.signature(subprocess.Popen._execute_child)  # type: ignore[attr-defined]


def words_of(args: object) -> list[str] | None:
    """Return the command's name and arguments, or None if the program cannot be forked."""
    if not isinstance(args, (list, tuple)):
        return None
    called = [os.fspath(each) for each in args]
    for command, name in _COMMANDS.items():
        if (*called[: len(command)],) == command:
            return [name, *called[len(command) :]]
    return None


def _for_python(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name.startswith(_READ_BY_PYTHON)}


class ForkServer:
    """The fork server's process, and the socket that connects to it."""

    def __init__(self) -> None:
        self._line, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in (self._line, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _REQUEST_BYTES)
        path = os.pathsep.join(str(Path(entry).resolve()) for entry in sys.path if entry)
        self.variables = {**os.environ, "PYTHONPATH": path}
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.processes.forkserver", str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                start_new_session=True,  # Only the test process should get Ctrl-C.
                pass_fds=[theirs.fileno()],
                env=self.variables,
            )
        self._lock = threading.Lock()

    def fork(self, request: Mapping[str, object], streams: Sequence[int]) -> int:
        """Start a process as a child of this process, and return its pid."""
        prctl = ctypes.CDLL(None, use_errno=True).prctl
        with self._lock:
            # Adopt orphans only during this call. The fork's parent exits before the reply.
            assert prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
            try:
                socket.send_fds(self._line, [json.dumps(request).encode()], streams)
                return int(self._line.recv(32))
            finally:
                prctl(_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def close(self) -> None:
        """Stop the server. The processes that it started keep running."""
        self._line.close()
        self._process.wait(10)


@contextmanager
def forking() -> Iterator[None]:
    """Make `subprocess.Popen` start kvnode processes through the fork server."""
    if is_soak() or sys.platform != "linux":
        yield
        return
    server, usual = ForkServer(), subprocess.Popen

    class Popen(usual):  # type: ignore[misc,valid-type]
        """A `Popen` that uses the fork server where possible."""

        def _execute_child(self, *given: object) -> None:
            received = _EXECUTE.bind(self, *given).arguments
            variables = dict(os.environ if received["env"] is None else received["env"])
            words = words_of(received["args"])
            wanted = [received[name] for name in ("p2cread", "c2pwrite", "errwrite")]
            streams = [ours if one == -1 else one for ours, one in enumerate(wanted)]
            is_plain = not (
                received["preexec_fn"] or received["pass_fds"] or any(map(os.isatty, streams))
            )
            if words is None or not is_plain or not is_alike(variables, server.variables):
                super()._execute_child(*given)
                return
            folder = os.fspath(received["cwd"] or Path.cwd())
            called = [os.fspath(each) for each in received["args"]]
            request = {"words": words, "called": called, "variables": variables, "folder": folder}
            request["is_leader"] = received["start_new_session"]
            self.pid = server.fork(request, streams)
            self._child_created = True
            ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            self._close_pipe_fds(*(received[name] for name in ends))

    subprocess.Popen = Popen  # type: ignore[misc]
    try:
        yield
    finally:
        subprocess.Popen = usual  # type: ignore[misc]
        server.close()


def is_alike(variables: Mapping[str, str], ours: Mapping[str, str]) -> bool:
    """Return whether Python would start in the same way in both environments."""
    one, other = _for_python(variables), _for_python(ours)
    roots = [{*each.pop("PYTHONPATH", "").split(os.pathsep)} for each in (one, other)]
    return one == other and roots[0] <= roots[1]


# ---- the fork server's process -------------------------------------------------------------------


def _forks(line: socket.socket) -> list[str]:
    """Serve fork requests. Returns only in a forked process, with its command and arguments.

    Each request forks twice. The intermediate process exits at once, so that the requester adopts
    the new process.
    """
    while True:
        received, streams, _, _ = socket.recv_fds(line, _REQUEST_BYTES, 3)
        if not received:
            sys.exit()
        pid_reader, pid_writer = os.pipe()
        between = os.fork()
        if between == 0:
            if (pid := os.fork()) == 0:
                return _become(json.loads(received), streams)
            os.write(pid_writer, b"%d" % pid)
            os._exit(0)
        os.waitpid(between, 0)
        line.send(os.read(pid_reader, 32))
        for one in (pid_reader, pid_writer, *streams):
            os.close(one)


def _become(request: dict[str, Any], streams: Sequence[int]) -> list[str]:
    """Apply the requested session, streams, environment and working directory to this process."""
    if request["is_leader"]:
        os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    os.closerange(3, 1 + max(int(name) for name in os.listdir("/proc/self/fd")))  # noqa: PTH208
    os.environ.clear()
    os.environ.update(request["variables"])
    os.chdir(request["folder"])
    words, called = request["words"], request["called"]
    sys.argv = [*words]
    sys.orig_argv = called if called[0] == sys.executable else [sys.executable, *called]
    gc.enable()
    return words


def _imported() -> None:
    gc.disable()
    for name in _IMPORTED:
        importlib.import_module(name)
    assert len(os.listdir("/proc/self/task")) == 1, "a thread would be missing in each fork"  # noqa: PTH208
    gc.freeze()


def _run(name: str, *words: str) -> int:
    if name in _WRAPPERS:
        runpy.run_module(name, run_name="__main__")  # It exits by itself.
    if words[:1] == ("serve",):
        importlib.import_module("kvnode.lifecycle.signals").SIGNALS.heed()
    return int(importlib.import_module("kvnode.cli.main").main(words))


if __name__ == "__main__":
    _imported()
    sys.exit(_run(*_forks(socket.socket(fileno=int(sys.argv[1])))))
