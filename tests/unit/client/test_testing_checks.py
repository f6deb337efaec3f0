"""Tests of the history checker, on small correct histories and on ones with a planted violation."""

from __future__ import annotations

import pytest

from kvclient import errors
from kvclient.testing.checks import Kind, Verdict, check
from kvclient.testing.history import HistoryError, Op, Recorder

STRICT = ("strict", "strict-kept")
KEPT = ("kept", "strict-kept")
TIMED = ("timed",)


class Story:
    """Builds a history, one operation at a time."""

    def __init__(self, keyspace: str = "default") -> None:
        self.now_s = 0.0
        self.recorder = Recorder(now=lambda: self.now_s)
        self.keyspace = keyspace

    def begin(self, worker: int, f: str, value: str | None = None, context: Op | None = None) -> Op:
        return self.recorder.invoke(
            worker, f, "k", value=value, keyspace=self.keyspace,
            context=None if context is None else context.op,
        )  # fmt: skip

    def put(self, value: str, *, worker: int = 0, context: Op | None = None) -> None:
        self.recorder.ok(self.begin(worker, "put", value, context))

    def unsure(self, value: str | None, *, worker: int = 0, context: Op | None = None) -> None:
        """Put, or delete if there is no value, with an uncertain outcome."""
        op = self.begin(worker, "put" if value else "delete", value, context)
        self.recorder.failed(op, errors.Uncertain("late"))

    def refused(self, value: str, *, worker: int = 0) -> None:
        self.recorder.failed(self.begin(worker, "put", value), errors.Unavailable("no"))

    def delete(self, *, worker: int = 0) -> None:
        self.recorder.ok(self.begin(worker, "delete"))

    def get(self, *values: str, worker: int = 0) -> Op:
        op = self.begin(worker, "get")
        self.recorder.ok(op, values)
        return op

    def final(self, *values: str) -> None:
        """Record the final mark, and a read by a new session."""
        self.recorder.final()
        self.get(*values, worker=99)

    def verdict(self) -> Verdict:
        return check(self.recorder.history, strict=STRICT, siblings=KEPT, timed=TIMED)

    def kinds(self) -> list[Kind]:
        return [finding.kind for finding in self.verdict().findings]


# ---- correct histories ----


@pytest.mark.parametrize("keyspace", ["default", "strict"])
def test_reading_the_latest_write_has_no_findings(keyspace: str) -> None:
    story = Story(keyspace)
    story.get()
    story.put("1")
    story.get("1")
    story.put("2")
    story.delete()
    story.get()
    story.put("3")
    story.final("3")
    assert story.verdict().is_sound


@pytest.mark.parametrize("seen", ["1", "2"])
def test_an_uncertain_write_may_appear_or_not(seen: str) -> None:
    for keyspace in ("default", "strict"):
        story = Story(keyspace)
        story.put("1")
        story.unsure("2")
        story.get(seen, worker=1)
        story.final(seen)
        assert story.kinds() == []


@pytest.mark.parametrize("seen", [(), ("1",)])
def test_an_uncertain_delete_may_have_happened_or_not(seen: tuple[str, ...]) -> None:
    story = Story("strict")
    story.put("1")
    story.unsure(None)
    story.final(*seen)
    assert story.kinds() == []


@pytest.mark.parametrize("seen", ["1", "2"])
def test_of_concurrent_writes_either_may_win(seen: str) -> None:
    story = Story("strict")
    one, two = story.begin(0, "put", "1"), story.begin(1, "put", "2")
    story.recorder.ok(one)
    story.recorder.ok(two)
    story.final(seen)
    assert story.kinds() == []


def test_stale_read_by_another_session_is_allowed_unless_the_keyspace_is_strict() -> None:
    story = Story()
    story.put("1")
    story.put("2")
    story.get("1", worker=1)
    story.get(worker=2)
    assert story.kinds() == []


def test_in_a_strict_keyspace_only_a_causal_successor_must_win() -> None:
    story = Story()
    story.put("1", worker=0)
    story.put("2", worker=1)  # it has not seen the first put, and may lose the vote
    story.final("1")
    assert story.kinds() == []


def test_an_operation_that_never_ended_is_uncertain() -> None:
    story = Story("strict")
    story.begin(0, "put", "1")
    story.put("2", worker=1)
    story.get("1", worker=2)
    assert story.kinds() == []
    assert story.verdict().ends["none"] == 1


def test_complete_set_of_siblings_has_no_findings() -> None:
    story = Story("kept")
    seen = story.get()
    story.put("1", worker=0, context=seen)
    story.put("2", worker=1, context=seen)
    both = story.get("1", "2")
    story.put("3", context=both)
    story.put("4", worker=2, context=seen)
    story.final("3", "4")
    assert story.kinds() == []


def test_write_covered_by_an_uncertain_delete_may_be_absent() -> None:
    story = Story("kept")
    story.put("1")
    story.unsure(None)
    story.final()
    assert story.kinds() == []


@pytest.mark.parametrize("keyspace", ["default", "strict", "kept"])
def test_read_is_checked_against_the_writes_known_at_its_start(keyspace: str) -> None:
    story = Story(keyspace)
    story.put("1")
    story.recorder.final()
    write, read = story.begin(0, "put", "2"), story.begin(99, "get")
    story.recorder.ok(write)
    story.recorder.ok(read, ["1"])
    assert story.kinds() == []


# ---- order by timestamp ----


def test_later_write_must_win_after_convergence_across_sessions() -> None:
    story = Story("timed")
    story.put("1", worker=0)
    story.now_s = 1.0
    story.put("2", worker=1)
    story.get("1", worker=2)  # some replica may not have the later write yet
    story.final("1")
    [finding] = story.verdict().findings
    assert (finding.kind, finding.because) == (Kind.LOST, 1)


def test_delete_by_another_session_must_win_after_convergence() -> None:
    story = Story("timed")
    story.put("1", worker=0)
    story.now_s = 1.0
    story.delete(worker=1)
    story.final("1")
    assert story.kinds() == [Kind.ZOMBIE]


def test_put_after_every_delete_must_be_present_after_convergence() -> None:
    story = Story("timed")
    story.unsure(None, worker=0)
    story.now_s = 1.0
    story.put("1", worker=1)
    story.final()
    assert story.kinds() == [Kind.LOST]


@pytest.mark.parametrize("gap_s", [0.0, 0.05])
def test_either_write_may_win_within_the_clock_tolerance(gap_s: float) -> None:
    for seen in ((), ("1",)):
        story = Story("timed")
        story.delete(worker=0)
        story.now_s += gap_s
        story.put("1", worker=1)
        story.now_s += gap_s
        story.put("2", worker=2)
        story.final(*seen)
        assert story.kinds() == []


def test_a_write_that_ends_late_may_win_over_one_that_began_after_it() -> None:
    story = Story("timed")
    slow, unending = story.begin(0, "put", "1"), story.begin(1, "delete")
    story.now_s = 1.0
    story.put("2", worker=2)
    story.recorder.ok(slow)
    story.final("1")
    story.get(worker=98)
    assert story.kinds() == []
    assert unending.end is None


def test_put_with_a_context_replaces_only_the_versions_it_read() -> None:
    story = Story("timed")
    seen = story.get()
    story.put("1", worker=0, context=seen)
    story.now_s = 1.0
    story.put("2", worker=1, context=seen)
    story.final("1")
    assert story.kinds() == []


def test_strict_sibling_read_must_include_every_acknowledged_write() -> None:
    for keyspace, kinds in (("kept", []), ("strict-kept", [Kind.STALE] * 3)):
        story = Story(keyspace)
        seen = story.get()
        story.put("1", worker=0, context=seen)
        story.put("2", worker=1, context=seen)
        story.get("2", worker=2)
        story.get(worker=3)
        both = story.get("1", "2", worker=4)
        story.put("3", worker=4, context=both)
        story.get("3", worker=5)
        story.final("3")
        assert story.kinds() == kinds


# --- a lost write ---------------------------------------------------------------------------------


def test_an_acknowledged_write_that_is_absent_at_the_end_is_lost() -> None:
    story = Story()
    story.put("1")
    story.final()
    [finding] = story.verdict().findings
    assert (finding.kind, finding.key, finding.because) == (Kind.LOST, "k", 0)
    assert story.verdict().count(Kind.LOST) == 1


def test_a_replaced_value_at_the_end_means_that_its_successor_is_lost() -> None:
    story = Story()
    story.put("1")
    story.put("2")
    story.final("1")
    assert story.kinds() == [Kind.LOST]


def test_a_delete_before_the_write_does_not_excuse_its_loss() -> None:
    story = Story()
    story.put("1")
    story.delete()
    story.put("2")
    story.final()
    assert story.kinds() == [Kind.LOST]


def test_a_delete_that_was_not_applied_does_not_excuse_a_loss() -> None:
    story = Story()
    story.put("1")
    story.recorder.failed(story.begin(0, "delete"), errors.Unavailable("no"))
    story.final()
    assert story.kinds() == [Kind.LOST]


def test_causal_successor_that_loses_is_reported_as_lost() -> None:
    story = Story()
    story.put("1", worker=0)
    seen = story.get("1", worker=1)
    story.put("2", worker=1, context=seen)
    story.final("1")
    assert story.kinds() == [Kind.LOST]


def test_a_missing_sibling_is_lost() -> None:
    story = Story("kept")
    seen = story.get()
    story.put("1", worker=0, context=seen)
    story.put("2", worker=1, context=seen)
    story.final("2")
    assert story.kinds() == [Kind.LOST]


def test_uncertain_write_that_was_read_must_not_vanish() -> None:
    story = Story()
    story.unsure("1")
    story.get("1")
    story.final()
    assert story.kinds() == [Kind.LOST]


def test_replaced_sibling_next_to_its_successor_is_resurfaced_and_not_lost() -> None:
    story = Story("kept")
    story.put("1")
    seen = story.get("1")
    story.put("2", context=seen)
    story.get("1", "2", worker=5)
    story.final("2", "1")
    assert story.kinds() == [Kind.RESURFACED] * 2
    assert [finding.because for finding in story.verdict().findings] == [0, 0]


def test_replaced_sibling_without_its_successor_reveals_a_lost_write() -> None:
    story = Story("kept")
    story.put("1")
    seen = story.get("1")
    story.put("2", context=seen)
    story.put("3", worker=1, context=seen)
    story.final("1", "3")
    assert sorted(story.kinds()) == [Kind.LOST, Kind.RESURFACED]


# --- a zombie -------------------------------------------------------------------------------------


def test_a_deleted_value_at_the_end_is_a_zombie() -> None:
    story = Story()
    story.put("1")
    story.delete()
    story.final("1")
    assert story.kinds() == [Kind.ZOMBIE]


def test_a_value_from_before_a_delete_and_a_rewrite_is_a_zombie() -> None:
    story = Story()
    story.put("1")
    story.delete()
    story.put("2")
    story.get("1")
    assert story.kinds() == [Kind.ZOMBIE]


def test_in_a_strict_keyspace_a_stuck_write_that_shows_up_after_a_delete_is_a_zombie() -> None:
    story = Story("strict")
    story.unsure("1", worker=0)
    story.delete(worker=1)
    story.get("1", worker=2)
    assert story.kinds() == [Kind.ZOMBIE]


# --- a stale read ---------------------------------------------------------------------------------


def test_a_strict_read_of_a_value_replaced_before_it_began_is_stale() -> None:
    story = Story("strict")
    story.put("1", worker=0)
    story.put("2", worker=1)
    story.get("1", worker=2)
    assert story.kinds() == [Kind.STALE]


def test_a_strict_read_that_misses_an_acknowledged_write_is_stale() -> None:
    story = Story("strict")
    story.put("1", worker=0)
    story.get(worker=1)
    assert story.kinds() == [Kind.STALE]


def test_a_strict_read_that_finds_a_delete_from_before_the_write_is_stale() -> None:
    story = Story("strict")
    story.delete(worker=0)
    story.put("1", worker=1)
    story.get(worker=2)
    assert story.kinds() == [Kind.STALE]


def test_a_strict_read_is_judged_by_when_it_began() -> None:
    story = Story("strict")
    story.put("1")
    read = story.begin(1, "get")
    story.put("2")
    story.recorder.ok(read, ["1"])
    assert story.kinds() == []


@pytest.mark.parametrize("seen", [("1",), ()])
def test_a_session_that_does_not_read_its_own_write_is_stale(seen: tuple[str, ...]) -> None:
    story = Story()
    story.put("1")
    story.put("2")
    story.get(*seen)
    assert story.kinds() == [Kind.STALE]


def test_non_monotonic_read_in_a_session_is_stale() -> None:
    story = Story()
    story.put("1", worker=0)
    story.put("2", worker=0)
    story.get("2", worker=1)
    story.get("1", worker=1)
    assert story.kinds() == [Kind.STALE]


# ---- values that were never written ----


def test_unapplied_write_must_not_be_read_even_before_its_error() -> None:
    story = Story()
    write = story.begin(0, "put", "1")
    story.get("1", worker=1)
    story.recorder.failed(write, errors.Unavailable("no"))
    assert story.kinds() == [Kind.PHANTOM]


def test_value_that_was_never_written_is_reported() -> None:
    story = Story()
    story.get("ghost")
    assert story.kinds() == [Kind.UNKNOWN]


def test_value_read_before_its_write_began_is_reported() -> None:
    story = Story()
    story.get("1")
    story.put("1")
    assert story.kinds() == [Kind.UNKNOWN]


# ---- statistics ----


def test_verdict_counts_operations_and_failures_and_has_the_worst_latency() -> None:
    recorder = Recorder(now=iter([0.0, 0.0, 0.01, 1.0, 3.5, 4.0, 4.1, 5.0]).__next__)
    recorder.ok(recorder.invoke(0, "put", "a", value="1"))
    recorder.failed(recorder.invoke(0, "put", "a", value="2"), errors.Uncertain("late"))
    recorder.failed(recorder.invoke(0, "get", "b"), errors.Timeout("late"))
    recorder.invoke(0, "get", "b")
    verdict = check(recorder.history)
    assert (verdict.operations, verdict.failed, verdict.worst_ms) == (4, 3, 2_500.0)
    assert verdict.ends == {"ok": 1, "uncertain": 1, "fail": 1, "none": 1}
    assert verdict.errors == {"Uncertain": 1, "Timeout": 1}


def test_empty_history_has_no_findings() -> None:
    verdict = check(Recorder().history)
    assert (verdict.is_sound, verdict.operations, verdict.worst_ms) == (True, 0, 0.0)


def test_a_key_is_unread_until_a_read_after_the_final_mark_succeeds() -> None:
    story = Story()
    story.put("1")
    story.get("1")
    assert (story.verdict().unread, story.verdict().is_complete) == (None, False)
    story.recorder.final()
    story.recorder.failed(story.begin(99, "get"), errors.CorruptData("damaged"))
    assert (story.verdict().unread, story.verdict().is_complete) == (1, False)
    story.get("1", worker=99)
    assert (story.verdict().unread, story.verdict().is_complete) == (0, True)


def test_two_writes_with_the_same_value_are_refused() -> None:
    story = Story()
    story.put("1")
    story.put("1")
    with pytest.raises(HistoryError, match="same value"):
        story.verdict()


def test_history_with_thousands_of_writes_to_one_key_is_checked() -> None:
    story = Story("strict")
    for number in range(3_000):
        story.put(str(number))
        story.get(str(number))
        story.delete()
        story.get()
    story.final()
    assert story.verdict().is_sound
