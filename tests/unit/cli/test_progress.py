"""The progress display of long commands, on standard error."""

from __future__ import annotations

import sys

import pytest

from kvnode.cli.progress import Lines, progress
from tests.unit.cli.builders import OnTerminal


def test_progress_is_printed_as_lines_without_a_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    lines = Lines("loaded", 2_000, every_s=0.0)
    lines.bytes_done(1_500)
    lines.file_done()
    assert capsys.readouterr() == ("", "loaded 1 of 2,000 files, 1.5 kB\n")


def test_no_progress_line_is_printed_before_the_interval_has_passed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with progress("loaded", files=2, size=2) as shown:
        shown.file_done()
    assert capsys.readouterr() == ("", "")


def test_progress_is_a_bar_on_a_terminal(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = on_terminal()
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    with progress("loaded", files=1_234, size=10) as bar:
        bar.bytes_done(10)
        bar.file_done()
    assert "1/1,234 files" in shown()


def test_the_progress_bar_works_without_a_known_total(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = on_terminal()
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    with progress("exported", noun="keys") as bar:
        bar.bytes_done(10)
        bar.file_done()
    assert "1 keys" in shown()
