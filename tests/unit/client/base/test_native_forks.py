"""Handlers for forks that C code makes. They stay installed, so each test has its own process."""

import subprocess
import sys

_PRELUDE = """
import ctypes, os
from kvclient._base.native_forks import NativeForkHandlers
handlers = NativeForkHandlers(lambda: print("before"), lambda: print("after"))
def run(fork):
    if not (pid := fork()):
        os._exit(0)
    os.waitpid(pid, 0)
"""


def printed_by(program):
    command = [sys.executable, "-c", _PRELUDE + program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr == ""
    return done.stdout.split()


def test_the_handlers_run_around_a_fork_without_pythons_hooks():
    assert printed_by("run(ctypes.PyDLL(None).fork)") == ["before", "after"]


def test_the_handlers_skip_a_fork_with_pythons_hooks_but_not_the_next_without_them():
    program = "run(os.fork); print('next'); run(ctypes.PyDLL(None).fork)"
    assert printed_by(program) == ["next", "before", "after"]
