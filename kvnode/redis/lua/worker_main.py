"""The program of a worker process. It gives up its access to the system, and runs sandbox.lua.

The node starts this file by its path, so that the worker imports nothing but lupa. The arguments
are the directory that holds lupa, the memory limit in bytes, the node's process id, and the
processor time that each script may use, in milliseconds.
"""

from __future__ import annotations

import _thread
import os
import resource
import signal
import sys
import time
from functools import partial

_LIBRARIES = ("bit", "cjson", "random", "resp")
_OUT_OF_MEMORY = 3
"""The exit status after an allocation has failed. sandbox.lua uses it too."""


def main() -> None:
    """Serve the node on standard input and output, until it closes them."""
    for number in (signal.SIGINT, signal.SIGTERM):  # A node that is stopping finishes its scripts.
        signal.signal(number, signal.SIG_IGN)
    sys.path.append(sys.argv[1])
    from lupa import lua51  # type: ignore[import-untyped]  # noqa: PLC0415 (needs the path)

    runtime = lua51.LuaRuntime(
        encoding=None, register_eval=False, register_builtins=False, max_memory=int(sys.argv[2])
    )
    serve, *libraries = (
        runtime.compile(_source(name), name=f"={name}") for name in ("sandbox", *_LIBRARIES)
    )
    _thread.start_new_thread(_exit_with, (int(sys.argv[3]),))
    # Even code that has escaped from Lua can then open no file or socket, and start no process.
    for name in ("RLIMIT_CORE", "RLIMIT_FSIZE", "RLIMIT_NOFILE", "RLIMIT_NPROC"):
        resource.setrlimit(getattr(resource, name), (0, 0))
    # The kernel ends the process when the timer runs out, even in the middle of a library call.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    restart_timer = partial(signal.setitimer, signal.ITIMER_PROF, int(sys.argv[4]) / 1_000)
    try:
        serve(restart_timer, *libraries)
    except MemoryError:
        os._exit(_OUT_OF_MEMORY)


def _source(name: str) -> bytes:
    path = os.path.join(os.path.dirname(__file__), f"{name}.lua")  # noqa: PTH118, PTH120
    with open(path, "rb") as file:  # noqa: PTH123 (importing pathlib would delay the start)
        return file.read()


def _exit_with(node: int) -> None:
    """End a script that is still computing when its node has been killed."""
    while os.getppid() == node:
        time.sleep(1)
    os._exit(0)


if __name__ == "__main__":
    main()
