"""Examples for the linearizability check, its place in the verdict, and its history format.

tests/property/test_linearizability.py compares the check with a brute-force search.
"""

import io
import itertools
import json
from pathlib import Path

import pytest

from kvclient.errors import Unavailable, Uncertain
from kvclient.testing import linearizability
from kvclient.testing.checks import Kind, check
from kvclient.testing.history import HistoryError, Recorder, read
from kvclient.testing.linearizability import check_key, counterexample, search
from kvnode.cli.main import main
from tests.support.register_histories import REGISTER, SEQUENCE, replay, valid_history

KEY = "cas2.0"


class Script:
    """Records operations that run one after another, each by a new worker."""

    def __init__(self, *steps):
        self.lines = io.StringIO()
        self.recorder = Recorder(self.lines, now=(n / 1_000 for n in itertools.count()).__next__)
        self.ops = self.recorder.history.ops
        for step in steps:
            self.add(*step)

    def add(self, request, result):
        """Record "f [value] [condition[=expected]]" with an error, or a (value, version) pair."""
        f, *words = request.split()
        value = words.pop(0) if f in ("put", "put_if") else None
        condition, _, expected = "".join(words).partition("=")
        expected = int(expected) if condition == "version" else expected or None
        op = self.recorder.invoke(
            len(self.ops), f, KEY, value=value, condition=condition or None, expected=expected
        )
        if isinstance(result, Exception):
            self.recorder.failed(op, result)
        elif result[0] == "failed":
            self.recorder.condition_failed(op, result[2], result[1])
        else:
            self.recorder.ok(op, [result[0]] if result[0] else [], version=result[1])

    def judge(self, tmp_path):
        file = tmp_path / "history.jsonl"
        file.write_text(self.lines.getvalue())
        return main(["chaos", "--judge", str(file)])


CREATE = ("put_if a absent", (None, 10))
LATE, REFUSED = Uncertain("late"), Unavailable("refused")
ABSENT = ("get_latest", (None, 0))

VALID = {
    "uncertain write takes effect late": [
        ("put_if a absent", LATE), ABSENT, ("get_latest", ("a", 10)),
    ],
    "uncertain write never takes effect": [("put_if a absent", LATE), ABSENT],
    "uncertain delete explains an absence": [CREATE, ("delete_if present", LATE), ABSENT],
    "uncertain number explains a gap": [("next_number", LATE), ("next_number", ("2", None))],
    "the shorter explanation needs a write that is only seen later": [
        CREATE, ("put_if b present", LATE), ("delete_if present", LATE), ("put_if c absent", LATE),
        ("put_if x absent", ("failed", None, 20)), ("put_if d version=20", (None, 30)),
        ("get_latest", ("b", 40)),
    ],
    "failure shows only the version of an uncertain write": [
        CREATE, ("put_if b version=10", LATE), ("put_if c equals=a", ("failed", None, 20)),
    ],
}  # fmt: skip
INVALID = {
    "two creations succeed": [CREATE, ("put_if b absent", (None, 20))],
    "version falls after a delete": [
        CREATE, ("delete_if equals=a", (None, 20)), ("put_if b absent", (None, 15)),
    ],
    "version changes without a write": [CREATE, ("get_latest", ("a", 11))],
    "condition fails although it holds": [CREATE, ("put_if b version=10", ("failed", "a", 10))],
    "refused write takes effect": [("put_if a absent", REFUSED), ("get_latest", ("a", 10))],
    "uncertain write takes effect twice": [
        ("put_if a absent", LATE), ("delete_if equals=a", (None, 20)), ("get_latest", ("a", 30)),
    ],
    "uncertain write is seen and then undone": [
        ("put_if a absent", LATE), ("get_latest", ("a", 10)), ABSENT,
    ],
    "number is given twice": [("next_number", ("1", None)), ("next_number", ("1", None))],
    "gap is wider than the uncertain calls": [("next_number", LATE), ("next_number", ("3", None))],
}  # fmt: skip


@pytest.mark.parametrize("name", VALID)
def test_valid_history_is_linearizable(name):
    assert check_key(Script(*VALID[name]).ops).is_linearizable


@pytest.mark.parametrize("name", INVALID)
def test_invalid_history_has_a_counterexample_that_ends_with_the_wrong_result(name):
    ops = Script(*INVALID[name]).ops

    result = check_key(ops)

    assert (result.status, result.is_conclusive) == ("violated", True)
    assert result.counterexample[-1] is ops[-1]


def test_violation_is_reported_even_if_it_cannot_be_reduced(monkeypatch):
    monkeypatch.setattr(counterexample, "SHRINK_STEPS", 0)
    script = Script(*INVALID["two creations succeed"])

    (finding,) = check(script.recorder.history).findings

    assert finding.text == "no valid order continues past these operations"
    assert len(finding.counterexample) == 2


@pytest.mark.parametrize(("steps", "branches"), [(50_000, 1 << 60), (1 << 60, 100)])
def test_search_gives_up_on_a_history_with_exponentially_many_orders(steps, branches, monkeypatch):
    monkeypatch.setattr(search, "BRANCHES_MAX", branches)
    recorder = Recorder()
    for op in [recorder.invoke(n, "put", KEY, value=str(n)) for n in range(40)]:
        recorder.ok(op)

    result = check_key(recorder.history.ops, max_steps=steps)

    assert (result.status, result.is_linearizable) == ("undecided", False)


def test_chaos_command_prints_the_counterexample_that_the_manual_shows(tmp_path, capsys):
    script = Script(
        ("put_if 0.1 absent", (None, 10)),
        ("put_if 1.1 version=10", (None, 20)),
        ("get_latest", ("0.1", 10)),
    )

    assert script.judge(tmp_path) == 1

    summary, _, shown = capsys.readouterr().out.partition("verdict\tNOT SOUND\n")
    assert "non-linearizable keys\t1\n" in summary
    manual = (Path(__file__).parents[3] / "docs" / "use/chaos.md").read_text(encoding="utf-8")
    assert f"```text\n{shown}```" in manual


def test_chaos_command_does_not_pass_a_key_that_it_could_not_decide(tmp_path, capsys, monkeypatch):
    script = Script(CREATE, ("put_if b absent", ("failed", "a", 10)))
    script.recorder.final()
    script.add("get_latest", ("a", 10))
    assert script.judge(tmp_path) == 0
    assert "\nfailed\t0\n" in capsys.readouterr().out
    monkeypatch.setattr(linearizability, "BASE_STEPS", 1)
    monkeypatch.setattr(linearizability, "STEPS_PER_OPERATION", 0)

    assert script.judge(tmp_path) == 1

    assert f"too complex to check\tdefault/{KEY}\nverdict\tNOT COMPLETE" in capsys.readouterr().out


def test_plain_get_of_a_conditional_key_is_neither_checked_nor_a_final_read():
    script = Script(CREATE)
    script.recorder.final()
    script.add("get", ("failed proposal", None))

    verdict = check(script.recorder.history)

    assert (verdict.count(Kind.NOT_LINEARIZABLE), verdict.linearizable, verdict.unread) == (0, 1, 1)


def test_key_with_plain_and_conditional_writes_is_refused():
    with pytest.raises(HistoryError, match="both plain writes and conditional"):
        check(Script(CREATE, ("put b", (None, None))).recorder.history)


def test_conditional_operations_are_read_back_as_they_were_recorded(rng):
    script = Script(("put_if a absent", (None, (1 << 64) - 1)))
    ops = valid_history(rng, 300, workers=4, kinds=REGISTER + SEQUENCE, failures=0.2)
    replay(ops, script.recorder, "other")

    assert read(script.lines.getvalue().splitlines()).ops == script.ops


@pytest.mark.parametrize(
    ("start", "end"),
    [
        ({"condition": None}, {}),
        ({"condition": "newer"}, {}),
        ({"condition": "version", "expected": "7"}, {}),
        ({"condition": "equals"}, {}),
        ({"value": None}, {}),
        ({}, {"version": "7"}),
        ({}, {"version": -1}),
        ({}, {"type": "condition_failed", "version": None}),
        ({}, {"type": "condition_failed", "value": 7}),
        ({"f": "next_number", "condition": None}, {}),
    ],
)
def test_malformed_conditional_operation_is_refused_with_its_line_number(start, end):
    first, second = map(json.loads, Script(CREATE).lines.getvalue().splitlines())

    with pytest.raises(HistoryError, match=r"line [12]: "):
        read([json.dumps(first | start), json.dumps(second | end)])
