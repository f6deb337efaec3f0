"""The process of a fork server (forkserver.py), which imports one version of kvnode and forks.

Its arguments are the descriptor of its socket, and the source tree of that version. This module
must not import kvnode before the tree is on the import path.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import socket
import sys
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from tests.support.processes.lowered_node import replace_constants
from tests.support.processes.tiny_store import shrink_store

REQUEST_BYTES = 1 << 20
CHEAP_HASHES = "KVNODE_TEST_CHEAP_HASHES"
"""A forked node with this environment variable hashes passwords at the lowest cost."""
_PRELOADED = ("cli/**/*.py", "**/serve.py", "**/server.py", "**/http.py", "runtime/access/*.py")
"""The modules of kvnode to import. They are patterns, because each release has its own layout."""


def _forks(line: socket.socket) -> list[str]:
    """Serve fork requests. Returns only in a forked process, with its command and arguments.

    Each request forks twice. The intermediate process exits at once, so that the requester adopts
    the new process.
    """
    while True:
        received, streams, _, _ = socket.recv_fds(line, REQUEST_BYTES, 3)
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


def _preload(tree: Path) -> None:
    gc.disable()
    sys.path[:0] = map(str, (tree, tree / "client", tree / "proto"))
    replace_constants()
    files = sorted(file for pattern in _PRELOADED for file in tree.glob(f"kvnode/{pattern}"))
    modules = [
        ".".join(file.relative_to(tree).with_suffix("").parts)
        for file in files
        if file.stem not in ("main", "__main__", "__init__")  # `main` reads sys.argv on import.
    ]
    for name in ("kvclient", "uvloop", "encodings.idna", *modules):
        importlib.import_module(name)
    assert len(os.listdir("/proc/self/task")) == 1, "a thread would be missing in each fork"  # noqa: PTH208
    gc.freeze()


def _run(name: str, *words: str) -> int:
    if name == "kvnode":
        if words[:1] == ("serve",):
            importlib.import_module("kvnode.lifecycle.signals").SIGNALS.heed()
            shrink_store()
        if CHEAP_HASHES in os.environ:
            passwords = sys.modules["kvnode.runtime.access.passwords"]
            costs = {"time_cost": 1, "memory_cost": 8, "parallelism": 1}
            passwords.PasswordHasher = partial(passwords.PasswordHasher, **costs)
        return int(importlib.import_module("kvnode.cli.main").main(words))
    if name == "-c":
        exec(sys.argv.pop(1), {"__name__": "__main__"})
    else:
        sys.modules.pop(name, None)  # runpy warns about a module that is already imported.
        runpy.run_module(name, run_name="__main__")
    return 0


def _exit(status: int) -> NoReturn:
    """End this process. After a success, skip freeing the modules, as `multiprocessing` does.

    That work is a third of a short command's time. A failed or interrupted command exits normally,
    because its abandoned objects can print warnings that the tests must see.
    """
    if status:
        sys.exit(status)
    threading._shutdown()
    atexit._run_exitfuncs()
    gc.collect()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


if __name__ == "__main__":
    _preload(Path(sys.argv[2]))
    _exit(_run(*_forks(socket.socket(fileno=int(sys.argv[1])))))
