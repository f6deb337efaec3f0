"""Checks docs/internals/testing.md against the code.

Every failure scenario that it lists names existing tests, and the invariants that it lists are
those that the simulator checks.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
HEADING = "## Failure scenarios\n"
ROWS = (*range(1, 36), *range(37, 41), *range(42, 52))
SIMULATED_ALONE = {2, 5, 11, 12, 15, 16, 17, 18, 19, 28}
"""The scenarios that need a message order which only the simulator can produce."""


def table(page: str) -> dict[int, list[str]]:
    """Return the cells of each row, by its number."""
    section = page.partition(HEADING)[2].partition("\n## ")[0]
    lines = re.findall(r"^\| (\d+) \| (.*) \|$", section, re.MULTILINE)
    return {int(number): [cell.strip() for cell in rest.split("|")] for number, rest in lines}


def missing(cell: str) -> list[str]:
    """Return the files and the fragments of test names that a cell cites but that do not exist.

    A file without a directory is in the directory of the previous file.
    """
    found: list[str] = []
    folder, text = "", ""
    for word in re.findall(r"tests/[\w/]*\.py|\btest_\w+\.py|`[\w ]+`", cell):
        if word.startswith("`"):
            if not re.search(rf"^(?:async )?def test_\w*{word.strip('`')}", text, re.MULTILINE):
                found.append(word)
            continue
        folder = word.rpartition("/")[0] or folder
        path = ROOT / folder / word.rpartition("/")[2]
        text = path.read_text() if path.exists() else ""
        if not text:
            found.append(word)
    return found


PAGE = (ROOT / "docs/internals/testing.md").read_text()
ROWS_TOLD = table(PAGE)


def test_every_failure_scenario_has_a_row_in_the_table() -> None:
    assert list(ROWS_TOLD) == list(ROWS)


@pytest.mark.parametrize("number", ROWS)
def test_every_test_that_a_row_names_exists(number: int) -> None:
    what, tests, figure = ROWS_TOLD[number]
    assert what
    assert figure
    assert "tests/" in tests
    assert ("tests/cluster/" in tests) == (number not in SIMULATED_ALONE)
    assert missing(tests) == []


@pytest.mark.parametrize(
    "cell",
    [
        "tests/unit/test_nothing.py",
        "tests/docs/test_testing_page.py `that_nobody_wrote`",
        "tests/docs/test_testing_page.py; test_nothing.py",
    ],
)
def test_citation_of_a_missing_file_or_test_is_reported(cell: str) -> None:
    assert len(missing(cell)) == 1


# ---- what the simulator checks -------------------------------------------------------------------

INVARIANT = r"(?:\d+(?:\.\d)?|one|liveness)-[a-z][a-z-]+"
SIM = ROOT / "tests/sim"
CHECKED = PAGE.partition("## What is checked\n")[2].partition("\n## ")[0]


def named(text: str) -> set[str]:
    return set(re.findall(INVARIANT, text))


def invariants_of_the_code() -> set[str]:
    files = [path for path in SIM.rglob("*.py") if "bugs" not in path.relative_to(SIM).parts]
    modules = [path for path in files if not path.name.startswith("test_")]
    texts = [path.read_text() for path in modules]
    return {name for text in texts for name in re.findall(f'"({INVARIANT})"', text)}


def test_documented_invariants_match_those_of_the_simulator() -> None:
    rows = re.findall(r"^\| ([^|]+) \|", CHECKED, re.MULTILINE)
    assert named(" ".join(rows)) == invariants_of_the_code()


def test_every_invariant_is_shown_to_detect_a_violation() -> None:
    """A test plants the violation, a mutant causes it, or a regression plan without its fix
    does.
    """
    tests = " ".join(path.read_text() for path in SIM.rglob("test_*.py"))
    plans = " ".join(path.read_text() for path in SIM.glob("regressions/*.json"))
    bugs = " ".join(path.read_text() for path in SIM.glob("bugs/*.py"))
    planted = set(re.findall(rf'"({INVARIANT})\b', tests))
    mutants = set(re.findall(rf'breaks="({INVARIANT})"', bugs))
    broken = planted | mutants | set(re.findall(rf'"comment": "({INVARIANT})', plans))
    assert invariants_of_the_code() <= broken
