"""A failed fault trial keeps its directory and history for diagnosis."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvclient.testing.history import Recorder, read
from kvclient.testing.run import Outcome, judged
from kvclient.testing.workloads import Load
from tests.support.workloads import trials

pytestmark = pytest.mark.slow


class Folder:
    """A stub with the only parts of a cluster that `run_trial` uses."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.is_kept = False

    def keep(self) -> None:
        self.is_kept = True


@pytest.mark.parametrize(
    ("read_again", "is_kept"), [("x", False), (None, True)], ids=["sound", "a lost write"]
)
def test_directory_of_a_failed_trial_is_kept_with_its_history(
    read_again: str | None,
    is_kept: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def run(_cluster: object, _load: Load, _faults: object, recorder: Recorder) -> Outcome:
        recorder.ok(recorder.invoke(0, "put", "k", value="x"))
        recorder.final()
        recorder.ok(recorder.invoke(0, "get", "k"), [read_again] if read_again else [])
        return Outcome(judged(recorder.history), 0.1, ())

    monkeypatch.setattr(trials, "run", run)
    cluster: Any = Folder(tmp_path)
    trial = trials.run_trial(cluster, Load(), [])
    assert cluster.is_kept == is_kept
    assert (f"kept in {tmp_path}" in capsys.readouterr().out) == is_kept
    with (tmp_path / "history.jsonl").open() as lines:
        assert read(lines).ops == trial.history.ops
