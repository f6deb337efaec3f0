"""The confirmation prompt before a change."""

from __future__ import annotations

import io
import sys

import pytest

from kvnode.cli.changes import confirmation
from kvnode.cli.errors import CommandError, UsageError


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("typed", ["y\n", " YES \n"])
def test_y_or_yes_confirms_a_change(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    confirmation.require()
    assert sys.stdin.read() == "", "it was asked"


@pytest.mark.parametrize("typed", ["", "\n", "n\n", "yess\n", "j\n"])
def test_any_answer_other_than_yes_declines_a_change(
    typed: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    with pytest.raises(CommandError, match="nothing was changed") as caught:
        confirmation.require()
    assert caught.value.status == 1
    assert capsys.readouterr() == ("", "Proceed? [y/N] ")


def test_a_dangerous_change_requires_typing_a_name_instead_of_yes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("yes\nShop\n"))
    with pytest.raises(CommandError, match="nothing was changed"):
        confirmation.require("shop")
    confirmation.require("shop")


@pytest.mark.parametrize("stdin", [None, io.StringIO("y\n")], ids=["closed", "a pipe"])
def test_without_a_terminal_the_error_suggests_the_yes_option(
    stdin: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", stdin)
    with pytest.raises(UsageError, match="pass --yes"):
        confirmation.require()
