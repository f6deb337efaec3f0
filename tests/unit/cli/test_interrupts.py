"""Signals at awkward moments of a command, in a real process."""

from __future__ import annotations

import signal
import subprocess
import sys
import textwrap

import pytest

from kvnode.cli import dispatch
from kvnode.cli.commands import COMMANDS
from tests.unit.cli.builders import environment

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, atexit, os, signal, sys, time, types

def send(number=signal.SIGINT):
    os.kill(os.getpid(), number)

def outcome(text):
    sys.modules["kvnode.cli.interrupts"].set_outcome(text)

module = sys.modules["kvnode.cli.cluster.serve"] = types.ModuleType("serve")
{code}
module.config = command
sys.argv[1:] = ["config"]
from kvnode.cli.main import main
sys.exit(main())
"""


def ended(code: str) -> tuple[int, str]:
    """Run `command`, which `code` defines, as a command; return the exit status and stderr."""
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(code=textwrap.dedent(code))],
        capture_output=True, text=True, env=environment(), timeout=60, check=False,
    )  # fmt: skip
    return done.returncode, done.stderr


@pytest.mark.parametrize("module", ["kvnode.cli.interrupts", "argparse"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_during_the_imports_reports_that_nothing_was_changed(module, number):
    assert ended(f"""
        class Finder:
            def find_spec(self, name, *_):
                if name == {module!r}:
                    send({int(number)})
        sys.meta_path.insert(0, Finder())
        command = None
    """) == (128 + number, "kvnode: interrupted: nothing was changed\n")


def test_the_entry_point_imports_nothing_before_it_can_block_signals():
    code = "import sys; old = {*sys.modules}; import kvnode.cli.main; print(*{*sys.modules} - old)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True, env=environment())
    assert sorted(imported.split()) == ["kvnode", "kvnode.cli", "kvnode.cli.main"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_each_signal_cancels_the_running_task_and_reports_the_outcome(number):
    assert ended(f"""
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        async def work():
            try:
                send({int(number)})
                await asyncio.sleep(50)
            except asyncio.CancelledError:
                outcome("half done")
                raise
        def command(_):
            asyncio.run(work())
    """) == (128 + number, "kvnode: interrupted: half done\n")


def test_a_background_job_ignores_ctrl_c_and_obeys_sigterm():
    assert ended("""
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        def command(_):
            send()
            outcome("past Ctrl-C")
            send(signal.SIGTERM)
            time.sleep(50)
    """) == (143, "kvnode: interrupted: past Ctrl-C\n")


def test_a_second_interrupt_during_the_cleanup_prints_no_traceback():
    assert ended("""
        async def child():
            try:
                send()
                await asyncio.sleep(50)
            finally:
                send()
        async def work():
            async with asyncio.TaskGroup() as group:
                group.create_task(child())
        def command(_):
            asyncio.run(work())
    """) == (130, "kvnode: interrupted: `kvnode config` may or may not have taken effect\n")


def test_an_error_that_is_raised_again_out_of_its_group_is_reported_in_one_line():
    assert ended("""
        async def child():
            raise OSError("refused")
        async def work():
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(child())
            except ExceptionGroup as several:
                raise several.exceptions[0] from None
        def command(_):
            asyncio.run(work())
    """) == (1, "kvnode: refused\n")


def test_an_interrupt_in_a_finalizer_is_not_lost():
    assert ended("""
        class Garbage:
            def __del__(self):
                send()
        def command(_):
            outcome("half done")
            Garbage()
            time.sleep(50)
    """) == (130, "kvnode: interrupted: half done\n")


def test_an_interrupt_while_python_shuts_down_prints_no_traceback():
    assert ended("""
        atexit.register(send)
        def command(_):
            return 0
    """) == (-signal.SIGINT, "")


def test_outcomes_are_listed_only_for_commands_that_exist():
    assert set(dispatch._OUTCOMES) <= set(COMMANDS)


def test_a_coroutine_that_an_interrupt_abandons_causes_no_warning():
    assert ended("""
        def command(_):
            outcome("not begun")
            work = asyncio.sleep(0)
            send()
    """) == (130, "kvnode: interrupted: not begun\n")
