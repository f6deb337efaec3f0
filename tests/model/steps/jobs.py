"""Runs a `kvnode` command in the background while other steps continue.

A CommandStep starts the command, and FinishCommand waits for it, perhaps after an interrupt. One
command runs at a time, and only while its keyspaces have their quorums. It must therefore succeed;
because a busy machine can make it time out, it gets a few attempts.
"""

from __future__ import annotations

import re
import signal
import time
from contextlib import suppress
from dataclasses import dataclass

import kvclient
from tests.model.commands import CommandProcess, Exit
from tests.model.reference.failure import Failure
from tests.model.reference.layout import Claim, Layout
from tests.model.reference.model import Attempt
from tests.model.reference.versions import Interval
from tests.model.steps.base import Step, step
from tests.model.world import World
from tests.support.processes.nodes import without_progress

_COMPLETED = (0, 5)
"""A copy that warns of missing writes is checked as strictly as any other."""
_ATTEMPTS = 3
_REPORTED_INTERRUPT = 130
_INTERRUPTED = (_REPORTED_INTERRUPT, -signal.SIGINT, -signal.SIGKILL)
_SUCCESS = re.compile(r"^(restored|saved|imported|exported) [\d,]+ ", re.MULTILINE)


class CommandStep(Step):
    """Starts a command. Subclasses say which one, and check what it did."""

    must_complete = False
    """Later steps depend on the result, so the command is always run again after an interrupt."""

    def claim(self, layout: Layout) -> Claim:
        """Return the keyspaces that the command uses."""
        raise NotImplementedError

    def prepare(self, world: World) -> list[object]:
        """Create the input and return the command's arguments. Called before each attempt."""
        raise NotImplementedError

    def check(self, world: World, attempt: Attempt) -> None:
        """Check the result. The attempt is acknowledged if the command reported success."""
        raise NotImplementedError

    def check_output(self, world: World, output: str, attempt: Attempt) -> None:
        """Check what a successful command has printed."""

    def expects(self, world: World, ended: Exit) -> bool:
        """Return whether a failure of the command is correct."""
        return False

    def is_possible(self, layout):
        return layout.claim is None and all(
            name in layout.keyspaces and layout.is_available(name)
            for name in self.claim(layout).keyspaces
        )

    def run(self, world):
        words = self.prepare(world)
        world.job = Job(self, time.time(), world.start_command(words))

    def update_layout(self, layout):
        layout.claim = self.claim(layout)


@dataclass(frozen=True)
class Job:
    """A command that has been started."""

    step: CommandStep
    began: float
    process: CommandProcess


@step(per_round=4)
class FinishCommand(Step):
    """Waits for the running command, after sending it the signal `interrupt` if that is set.

    With `once_written`, the delay of the signal begins when the command has stored its first key.
    """

    interrupt: str | None = None
    once_written: bool = False
    after_s: float = 0.0
    runs_again: bool = True

    @classmethod
    def draw(cls, rng, layout):
        return cls()

    def is_possible(self, layout):
        return layout.claim is not None

    def run(self, world):
        command = world.job.step
        if self.interrupt:
            if self.once_written and world.layout.claim.written:
                _wait_for_a_key(world, world.layout.claim.written)
            world.job.process.interrupt(signal.Signals[self.interrupt], self.after_s)
            ended = _finish(world, was_interrupted=True)
            if ended.status in _COMPLETED or not (self.runs_again or command.must_complete):
                return
            command.run(world)
        for attempt in range(1, _ATTEMPTS + 1):
            words = " ".join(world.job.process.words)
            ended = _finish(world, was_interrupted=False)
            if ended.status in _COMPLETED or command.expects(world, ended):
                return
            if ended.status != 1 or attempt == _ATTEMPTS:
                raise Failure("command fails", f"{words} exited {ended.status}:\n{ended.output}")
            world.notes[f"{type(command).__name__} repeated after {ended.output[-300:]!r}"] += 1
            command.run(world)

    def update_layout(self, layout):
        layout.finish_command()


def _wait_for_a_key(world: World, keyspace: str) -> None:
    def is_empty():
        with suppress(kvclient.UnknownKeyspace, kvclient.MultipleValues):
            if next(iter(world.admin.keyspace(keyspace).keys()), None) is not None:
                return False
        return world.job.process.is_running

    world.wait_until("the command has stored a key", is_empty)


def _finish(world: World, *, was_interrupted: bool) -> Exit:
    job, world.job = world.job, None
    ended = job.process.wait(world.health.check)
    if "Traceback" in ended.output:
        raise Failure("command traceback", f"{' '.join(job.process.words)}:\n{ended.output}")
    if "internal error" in ended.output:
        raise Failure("command traceback", f"{' '.join(job.process.words)}:\n{ended.output}")
    if was_interrupted and ended.status in _INTERRUPTED:
        world.notes["commands interrupted"] += 1
    if ended.status == _REPORTED_INTERRUPT:
        _check_interrupt_report(ended.output)
    world.check_for_hints()
    # The command's client may have sent any write twice; its metrics are not visible here.
    during = Interval(job.began, time.time())
    attempt = Attempt(during, is_acknowledged=ended.status in _COMPLETED, was_retried=True)
    job.step.check(world, attempt)
    if attempt.is_acknowledged:
        job.step.check_output(world, ended.output, attempt)
    return ended


def _check_interrupt_report(output: str) -> None:
    """Check that a command reports the interrupt, and claims success only if it had finished."""
    if "kvnode: interrupted" not in output:
        raise Failure("wrong report", f"the command does not report the interrupt:\n{output}")
    if _SUCCESS.search(without_progress(output)) and not re.search(
        "had finished|was saved;", output
    ):
        raise Failure("wrong report", f"an unfinished command reports success:\n{output}")


def draw_ending(rng, *, may_continue=True):
    """Return the steps that end a command: a wait, an interrupt, or none so that it runs on."""
    chance = rng.random()
    if chance < 0.35:
        interrupt, after_s = rng.choice(("SIGINT", "SIGKILL")), round(rng.uniform(0.05, 0.6), 2)
        runs_again = not may_continue or rng.random() < 0.5
        return [FinishCommand(interrupt=interrupt, after_s=after_s, runs_again=runs_again)]
    return [] if may_continue and chance < 0.8 else [FinishCommand()]
