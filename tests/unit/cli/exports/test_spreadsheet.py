"""Protecting text from the automatic conversions of spreadsheets."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.cli.exports.spreadsheet import guarded, unguarded

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "text",
    ["=1+1", "+1", "-x", "@a", "007", "1.50", "1e5", "12345678901", "1-2", "10:30", "MARCH1",
     "may 5", "true", "FALSE", "5 €", "€5", " 5", "(5)", "2026-12-24", "'007", "#N/A", "٣"],
)  # fmt: skip
def test_text_that_a_spreadsheet_would_convert_gets_an_apostrophe(text: str) -> None:
    assert guarded(text) == f"'{text}"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "Ada",
        "user:7",
        "12",
        "-12",
        "0",
        '{"a": 1}',
        "'tis",
        "'",
        "May",
        "été",
        "日本 5",
        "/a/b",
    ],
)
def test_text_that_a_spreadsheet_preserves_gets_no_apostrophe(text: str) -> None:
    assert guarded(text) == text


@given(st.text(alphabet="'=07a \n-", max_size=5) | st.text())
def test_unguarded_inverts_guarded(text: str) -> None:
    assert unguarded(guarded(text)) == text
