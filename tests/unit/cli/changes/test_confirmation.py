"""Nothing is done that nobody has agreed to."""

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
def test_yes_is_yes(typed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    confirmation.require()
    assert sys.stdin.read() == "", "it was asked"


@pytest.mark.parametrize("typed", ["", "\n", "n\n", "yess\n", "j\n"])
def test_anything_else_is_no(
    typed: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    with pytest.raises(CommandError, match="nothing was changed") as caught:
        confirmation.require()
    assert caught.value.status == 1
    assert capsys.readouterr() == ("", "Proceed? [y/N] ")


def test_what_a_slip_would_cost_too_much_takes_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("yes\nShop\n"))
    with pytest.raises(CommandError, match="nothing was changed"):
        confirmation.require("shop")
    confirmation.require("shop")


@pytest.mark.parametrize("stdin", [None, io.StringIO("y\n")], ids=["closed", "a pipe"])
def test_where_nobody_can_answer_the_flag_is_named(
    stdin: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", stdin)
    with pytest.raises(UsageError, match="pass --yes"):
        confirmation.require()
