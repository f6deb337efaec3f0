"""The output of `kvnode chaos`: lines in a pipe, a live display on a terminal, and the verdict."""

from __future__ import annotations

import io
from collections import Counter
from dataclasses import replace

import pytest
from rich.console import Console

from kvclient.testing.checks import Finding, Kind, Verdict
from kvclient.testing.nemesis import Event
from kvclient.testing.run import Outcome
from kvclient.testing.schedule import Fault
from kvclient.testing.workloads import Load, Tally
from kvnode.cli import terminal
from kvnode.cli.load.chaos_view import (
    FINDINGS_SHOWN,
    Lines,
    Picture,
    headline,
    show_outcome,
    show_verdict,
    view,
)
from tests.support.fakes.clock import FakeClock

KILL = Fault(at_s=1, kind="kill", nodes=("n2",))
HALVES = Fault(at_s=9, kind="halves")
IDS = ("n1", "n2", "n3")


def tally(done: int, *, failed: int = 0, worst_ms: float = 7.0) -> Tally:
    return Tally(done, failed, worst_ms, worst_ms)


def verdict(*findings: Finding) -> Verdict:
    ends = Counter({"ok": 1_234, "uncertain": 2})
    return Verdict(
        1_236, ends, Counter({"Uncertain": 2}), 81.4, findings, 0, ("81 ms: get, ok\x1b[2J",)
    )


LOST = Finding(Kind.LOST, "default", "k\x1b[2J", 7, 3, "3.1 was read after operation 3")


def test_the_headline_includes_the_seed() -> None:
    load = Load(workloads=("set", "register"), seconds=30, rate=500, seed=42)
    assert headline(IDS, load, [KILL]) == (
        "3 nodes, set, register at up to 500 operations per second, 30.0 s and 1 fault, seed 42"
    )


def test_a_pipe_gets_faults_immediately_and_load_progress_periodically(
    capsys: pytest.CaptureFixture[str],
) -> None:
    time = FakeClock(50.0)
    lines = Lines(time, every_s=5)
    lines.on_phase("load")
    lines.on_tick(tally(0))
    time.now += 2
    lines.on_event(Event("begun", KILL))
    lines.on_tick(tally(1_000))
    time.now += 3
    lines.on_tick(tally(2_500, failed=1))
    time.now += 0.1
    lines.on_tick(tally(2_600))
    assert capsys.readouterr().out.splitlines() == [
        "0.0 s\tunder load",
        "2.0 s\tkill n2 begun",
        "5.0 s\t2,500 operations (500/s), 1 failed, worst 7 ms, recent worst 7 ms",
    ]


def test_the_recent_worst_latency_is_reset_after_each_line() -> None:
    time, reported = FakeClock(50.0), tally(10)
    lines = Lines(time, every_s=5)
    time.now += 5
    lines.on_tick(reported)
    assert (reported.latest_worst_ms, reported.worst_ms) == (0.0, 7.0)


class Live:
    """A fake rich.live.Live that keeps the last rendered text."""

    def __init__(self) -> None:
        self.text = ""

    def update(self, drawn: object) -> None:
        console = Console(file=io.StringIO(), width=100)
        console.print(drawn)
        self.text = console.file.getvalue()  # type: ignore[attr-defined]


@pytest.fixture
def live() -> Live:
    return Live()


def test_a_terminal_shows_the_active_faults_of_each_node(live: Live) -> None:
    picture = Picture(IDS, live, FakeClock(50.0))  # type: ignore[arg-type]
    picture.on_event(Event("begun", KILL))
    assert live.text.count("kill n2") == 2  # At the node and in the event list.
    picture.on_event(Event("ended", KILL))
    assert live.text.count("kill n2") == 2  # The start and end events.
    picture.on_event(Event("begun", HALVES))
    assert live.text.count("halves") == len(IDS) + 1


def test_a_terminal_shows_a_joining_node_while_its_change_is_active(live: Live) -> None:
    picture = Picture(IDS, live, FakeClock(50.0))  # type: ignore[arg-type]
    change = Fault(at_s=1, kind="replace", nodes=("n2", "n4"))
    picture.on_event(Event("begun", change))
    assert live.text.count("replace n2 by n4") == 3  # At both nodes and in the event list.
    picture.on_event(Event("ended", change))
    assert live.text.count("replace n2 by n4") == 2


def test_on_a_terminal_the_load_and_the_phase_are_shown(live: Live) -> None:
    picture = Picture(IDS, live, FakeClock(50.0))  # type: ignore[arg-type]
    picture.on_tick(tally(1_000, failed=3))
    assert "1,000 operations" in live.text
    assert "3 failed" in live.text
    picture.on_phase("reading")
    assert "reading every key" in live.text


def test_a_skipped_fault_is_not_shown_as_active(live: Live) -> None:
    picture = Picture(IDS, live, FakeClock(50.0))  # type: ignore[arg-type]
    picture.on_event(Event("passed over", KILL))
    assert live.text.count("kill n2 passed over") == 1
    assert picture._active == []


@pytest.mark.parametrize("is_terminal", [True, False])
def test_the_view_depends_on_whether_the_output_is_a_terminal(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(terminal, "is_terminal", lambda: is_terminal)
    with view(IDS, Load(), []) as shown:
        shown.on_phase("load")
        assert isinstance(shown, Picture if is_terminal else Lines)
    assert "3 nodes, mixed" in capsys.readouterr().out


def test_a_successful_run_prints_its_full_summary(capsys: pytest.CaptureFixture[str]) -> None:
    show_outcome(Outcome(verdict(), 0.42, (KILL, KILL, HALVES)), Load(seed=42))
    assert capsys.readouterr().out.splitlines() == [
        "faults\t1 halves, 2 kill",
        "operations\t1,236",
        "failed\t2 (2 Uncertain)",
        "worst latency\t81 ms",
        "operations slower than 1 s\t0",
        "slowest\t81 ms: get, ok\\x1b[2J",
        "lost acknowledged writes\t0",
        "zombies\t0",
        "stale reads\t0",
        "visible not-applied writes\t0",
        "replaced siblings that came back\t0",
        "values from nowhere\t0",
        "keys left unread\t0",
        "converged\t0.42 s after the load",
        "seed\t42",
        "verdict\tsound",
    ]


def test_a_run_that_never_converged_is_not_complete(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = Outcome(replace(verdict(), unread=None), None, ())
    show_outcome(outcome, Load())
    output = capsys.readouterr().out.splitlines()
    assert (
        "keys left unread\tall: the run was cut short, or the replicas did not converge" in output
    )
    assert "converged\tnot in time" in output
    assert output[-1] == "verdict\tNOT COMPLETE"
    assert not outcome.is_sound


def test_faults_that_never_started_are_reported(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = Outcome(verdict(), 0.1, (KILL,), (HALVES,))
    show_outcome(outcome, Load())
    output = capsys.readouterr().out.splitlines()
    assert "faults\t1 kill; 1 of 2 never began" in output
    assert output[-1] == "verdict\tNOT COMPLETE"


def test_unread_keys_are_reported_and_make_the_run_incomplete(
    capsys: pytest.CaptureFixture[str],
) -> None:
    outcome = Outcome(replace(verdict(), unread=1_200), 0.1, ())
    show_outcome(outcome, Load())
    output = capsys.readouterr().out.splitlines()
    assert "keys left unread\t1,200" in output
    assert output[-1] == "verdict\tNOT COMPLETE"
    assert not outcome.is_sound


def test_a_violation_takes_precedence_over_unread_keys_in_the_verdict(
    capsys: pytest.CaptureFixture[str],
) -> None:
    show_verdict(replace(verdict(LOST), unread=3))
    assert "verdict\tNOT SOUND" in capsys.readouterr().out.splitlines()


def test_findings_are_escaped_and_limited_in_number(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(terminal, "is_terminal", lambda: True)
    show_verdict(verdict(*[LOST] * (FINDINGS_SHOWN + 2)))
    output = capsys.readouterr().out.splitlines()
    assert "\x1b" not in "".join(output)
    assert output[-1] == "and 2 more"
    assert output[-2] == (
        r"lost acknowledged write: default/k\x1b[2J, operation 7: 3.1 was read after operation 3"
    )
    assert output[:2] == [
        "operations                         1,236",
        "failed                             2 (2 Uncertain)",
    ]  # fmt: skip
