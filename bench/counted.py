"""Counts the Python function calls of a process, for bench/calls.py.

Run as a script, with the arguments of `kvnode serve`, this module runs a node whose calls are
counted. Each connection to the node's Unix socket receives the counts since the previous one.

The script is started by its path and imports nothing from bench/, so it can run the node of any
checkout.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import socket
import sys
import threading
from collections import Counter
from types import FrameType

_calls: list[tuple[str, str]] = []


def _record(frame: FrameType, event: str, _argument: object) -> None:
    # Appending is atomic, so threads need no lock. Resuming a coroutine is a "call" event, too.
    if event == "call":
        _calls.append((frame.f_globals.get("__name__", "?"), frame.f_code.co_qualname))


def start() -> None:
    """Count the calls of this thread, and of all threads that start later."""
    threading.setprofile(_record)
    sys.setprofile(_record)


def stop() -> None:
    """Stop counting in this thread, and in threads that start later."""
    sys.setprofile(None)
    threading.setprofile(None)


def take() -> Counter[str]:
    """Return the number of calls of each "module:function" since the previous `take`."""
    taken = _calls[:]
    del _calls[: len(taken)]
    return Counter(map(":".join, taken))


def start_in(pid: int) -> None:
    """Make the node with this pid count its main thread, which is not counted during startup."""
    os.kill(pid, signal.SIGPROF)


def take_from(pid: int) -> Counter[str]:
    """Return the result of `take` in the node with this pid."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_address(pid))
        with connection.makefile("rb") as response:
            return Counter(json.load(response))


def _address(pid: int) -> str:
    return f"\0kvnode-bench-calls-{pid}"  # An abstract socket leaves no file behind.


def _serve_counts(listener: socket.socket) -> None:
    sys.setprofile(None)
    while True:
        connection, _ = listener.accept()
        with connection:
            connection.sendall(json.dumps(take()).encode())


def _run_node() -> None:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(_address(os.getpid()))
    listener.listen()
    threading.Thread(target=_serve_counts, args=(listener,), daemon=True).start()
    threading.setprofile(_record)
    signal.signal(signal.SIGPROF, lambda *_: start())
    runpy.run_module("kvnode.cli.main", run_name="__main__")


if __name__ == "__main__":
    _run_node()
