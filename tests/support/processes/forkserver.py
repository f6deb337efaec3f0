"""Starts kvnode processes quickly, by forking a server that has already imported all modules.

A cluster test starts about ten processes, nodes and commands, and each one would spend most of its
startup CPU time on the same imports.

The `kvnode` command, in any spelling, its wrappers in `_WRAPPERS` and the programs of releases.py
are forked, provided that they have no terminal and that the environment variables which Python
itself reads match the server's. Other processes start normally. So do all processes in a soak, and
on systems other than Linux, which lack subreapers. Each release, and each set of lowered constants,
has its own server, which starts on first use.

Invariants:
- A forked process is a child of the test process, and has the requested streams, environment,
  working directory and session.
- A forked process can restart itself from its own command line.

Normal startup is covered by tests/cluster/cli/test_command.py and
tests/cluster/manual/test_readme.py, in which commands start the nodes.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from kvclient.testing.process import command_found
from tests.support.processes import forkserver_main, lowered_node
from tests.support.processes.forkserver_main import REQUEST_BYTES
from tests.support.processes.nodes import environment
from tests.support.processes.releases import TODAY, tree_of
from tests.support.scale import is_soak

_WRAPPERS = (
    "tests.support.processes.buggy_node",
    "tests.support.processes.journaled",
    "tests.support.processes.lowered_node",
    "tests.support.processes.tiny_store",
    "tests.support.processes.tripwire",
)
_COMMANDS = {
    (sys.executable, "-m", "kvnode.cli.main"): "kvnode",
    (sys.executable, "-P", "-m", "kvnode.cli.main"): "kvnode",
    command_found(): "kvnode",
    **{(sys.executable, "-m", module): module for module in _WRAPPERS},
}
_READ_BY_PYTHON = ("PYTHON", "LANG", "LC_", "LD_")
_SET_CHILD_SUBREAPER = 36
_MOST_SERVERS = 5
_EXECUTE = inspect.signature(subprocess.Popen._execute_child)  # type: ignore[attr-defined]


def words_of(args: object) -> list[str] | None:
    """Return the command's name and arguments, or None if the program cannot be forked."""
    if not isinstance(args, (list, tuple)):
        return None
    called = [os.fsdecode(each) for each in args]
    if tree_of(called) is not None:
        return called[1:]
    for command, name in _COMMANDS.items():
        if (*called[: len(command)],) == command:
            return [name, *called[len(command) :]]
    return None


def _for_python(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name.startswith(_READ_BY_PYTHON)}


class ForkServer:
    """The fork server's process, and the socket that connects to it."""

    def __init__(self, tree: Path, variables: Mapping[str, str]) -> None:
        self._line, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in (self._line, theirs):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, REQUEST_BYTES)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", forkserver_main.__name__, str(theirs.fileno()), str(tree)],
                stdin=subprocess.DEVNULL,
                start_new_session=True,  # Only the test process should get Ctrl-C.
                pass_fds=[theirs.fileno()],
                env=variables,
            )

    def fork(self, request: Mapping[str, object], streams: Sequence[int]) -> int:
        """Start a process as a child of this process, and return its pid."""
        prctl = ctypes.CDLL(None, use_errno=True).prctl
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
        self._process.wait(60)


@contextmanager
def forking() -> Iterator[None]:
    """Make `subprocess.Popen` start kvnode processes through the fork server."""
    if is_soak() or sys.platform != "linux":
        yield
        return
    usual, ours, lock = subprocess.Popen, environment(), threading.Lock()
    servers: dict[tuple[Path, str], ForkServer] = {}  # The most recently used one is last.

    def server_for(called: Sequence[str], variables: Mapping[str, str]) -> ForkServer:
        tree, constants = tree_of(called) or TODAY.path, "{}"
        if lowered_node.__name__ in called:
            constants = variables.get(lowered_node.VARIABLE, constants)
        server = servers.pop((tree, constants), None)
        server = server or ForkServer(tree, {**ours, lowered_node.VARIABLE: constants})
        servers[tree, constants] = server
        if len(servers) > _MOST_SERVERS:
            servers.pop(next(iter(servers))).close()
        return server

    class Popen(usual):  # type: ignore[misc,valid-type]
        """A `Popen` that uses the fork server where possible."""

        def _execute_child(self, *given: object) -> None:
            received = _EXECUTE.bind(self, *given).arguments
            variables = dict(os.environ if received["env"] is None else received["env"])
            words = words_of(received["args"])
            wanted = [received[name] for name in ("p2cread", "c2pwrite", "errwrite")]
            streams = [own if one == -1 else one for own, one in enumerate(wanted)]
            is_plain = not (
                received["preexec_fn"] or received["pass_fds"] or any(map(os.isatty, streams))
            )
            if words is None or not is_plain or not is_alike(variables, ours):
                super()._execute_child(*given)
                return
            folder = os.fspath(received["cwd"] or Path.cwd())
            called = [os.fsdecode(each) for each in received["args"]]
            request = {"words": words, "called": called, "variables": variables, "folder": folder}
            request["is_leader"] = received["start_new_session"]
            with lock:
                self.pid = server_for(called, variables).fork(request, streams)
            self._child_created = True
            ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            self._close_pipe_fds(*(received[name] for name in ends))

    subprocess.Popen = Popen  # type: ignore[misc]
    try:
        yield
    finally:
        subprocess.Popen = usual  # type: ignore[misc]
        for server in servers.values():
            server.close()


def is_alike(variables: Mapping[str, str], ours: Mapping[str, str]) -> bool:
    """Return whether Python would start in the same way in both environments."""
    one, other = _for_python(variables), _for_python(ours)
    paths = [each.pop("PYTHONPATH", "").split(os.pathsep) for each in (one, other)]
    roots = [{os.path.realpath(entry) for entry in path if entry} for path in paths]
    return one == other and roots[0] <= roots[1]
