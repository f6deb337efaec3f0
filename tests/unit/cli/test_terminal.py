"""Formatting for terminals and pipes."""

from __future__ import annotations

import re

import pytest

from kvclient.results import Sibling
from kvnode.cli import terminal
from kvnode.runtime import uploads
from kvproto.formats import parts
from tests.unit.cli.builders import OnTerminal


def test_brief_value_shortens_a_value_or_describes_its_absence() -> None:
    def reported(value: bytes | None, expires_ms: int = 0) -> str:
        return terminal.brief_value(Sibling("1:1", value, 0, value is None, expires_ms, False))

    assert [reported(b"\x07"), reported(b"v" * 99, 9)] == ["\\x07", "v" * 60]
    assert [reported(None), reported(None, 9)] == ["deleted", "expired"]
    left_out = Sibling("1:1", None, 0, False, 9, False)
    assert terminal.brief_value(left_out) == "(too large to show)"


def test_a_value_goes_raw_into_a_pipe(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    terminal.show_value([b"\x1b[0m", b"\xff\n"])
    assert capfdbinary.readouterr().out == b"\x1b[0m\xff\n"


def test_a_value_is_escaped_on_a_terminal(on_terminal: OnTerminal) -> None:
    shown = on_terminal()
    terminal.show_value([b"two\nlines\x1b", b"]0;evil\x07"])
    assert shown() == "two\nlines\\x1b]0;evil\\x07\n"


def test_brief_shows_the_size_of_a_large_value_instead_of_its_manifest() -> None:
    manifest = uploads.manifest_of(3_000_000, parts.digest())
    assert terminal.brief(manifest.encoded()) == "(3.0 MB, in parts)"
    assert terminal.brief(parts.whole(parts.MARK)) == terminal.brief(parts.MARK) == "\\x00kvnode."
    assert terminal.brief("é".encode() * 99) == "é" * 60


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (153_400_000, "153.4 MB"),
     (999_960, "1.0 MB"), (2_500_000_000, "2.5 GB"), (7e15, "7000.0 TB")],
)  # fmt: skip
def test_sizes_are_decimal(number: float, text: str) -> None:
    assert terminal.size(number) == text


def test_durations_counts_and_times_are_formatted_for_people() -> None:
    assert [terminal.seconds(s) for s in (0.418, 12.34, 125)] == ["0.42 s", "12.3 s", "2 min 5 s"]
    assert [terminal.count(n, "file") for n in (0, 1, 10_132)] == [
        "0 files", "1 file", "10,132 files",
    ]  # fmt: skip
    assert terminal.instant(1_700_000_000_123 << 16 | 5) == "2023-11-14 22:13:20.123Z"
    assert terminal.instant(2**64 - 1).startswith("9999-12-31 ")


def test_a_table_in_a_pipe_has_one_line_per_row(capsys: pytest.CaptureFixture[str]) -> None:
    terminal.table(("key", "size"), [["a\tb\nc", "1"], ["d", "22"]], right="size")
    assert capsys.readouterr().out == "key\tsize\na\\tb\\nc\t1\nd\t22\n"


VERSION = "2b2be3827b992097:1234567"
NARROW = (
    ("node", "address", "records", "versions", "value", "pid"),
    [
        [
            "n1",
            "127.0.0.1:17001",
            "12,345,678",
            f"{VERSION}, {VERSION}",
            "a value of some length",
            "7",
        ]
    ],
)


def narrowed(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch, width: int, **how: str
) -> list[str]:
    output = on_terminal()
    monkeypatch.setenv("COLUMNS", str(width))
    terminal.table(*NARROW, right="records,pid", text="versions", cut="value", **how)
    return [line.rstrip() for line in re.sub(r"\x1b\[[0-9;]*m", "", output()).splitlines()]


def test_a_narrow_terminal_wraps_text_between_words_and_truncates_values(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert narrowed(on_terminal, monkeypatch, 78) == [
        "node address            records versions                  value            pid",
        f"n1   127.0.0.1:17001 12,345,678 {VERSION}, a value of some…   7",
        f"                                {VERSION}",
    ]


def test_a_very_narrow_terminal_omits_spare_columns(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    head, row = narrowed(on_terminal, monkeypatch, 50, spare="versions,value,pid")
    assert (head.split(), row.split()) == (
        ["node", "address", "records", "pid"], ["n1", "127.0.0.1:17001", "12,345,678", "7"],
    )  # fmt: skip


def test_numbers_and_addresses_stay_whole_even_if_the_table_does_not_fit(
    on_terminal: OnTerminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, row, _ = narrowed(on_terminal, monkeypatch, 20)
    assert row.split()[:4] == ["n1", "127.0.0.1:17001", "12,345,678", f"{VERSION},"]


def test_a_table_on_a_terminal_has_columns_and_colours(
    on_terminal: OnTerminal,
) -> None:
    output = on_terminal()
    terminal.table(("node", "state"), [["n1", "up"], ["n2", "[red]down"]], right="state")
    shown = output()
    assert "\x1b[32m" in shown
    assert "[red]down" in shown  # Cell text is not interpreted as rich markup.


def test_headings_change_on_a_terminal_but_not_in_a_pipe(on_terminal, capsys):
    terminal.table(["mended"], [["7"]], right="mended", headings={"mended": "repaired"})
    assert capsys.readouterr().out == "mended\n7\n"
    shown = on_terminal()
    terminal.table(["mended"], [["7"]], right="mended", headings={"mended": "repaired"})
    heading, row = shown().splitlines()
    assert "repaired" in heading
    assert row.rstrip() == "       7"
