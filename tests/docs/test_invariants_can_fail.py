"""Each invariant of the simulator is shown to fail, as docs/internals/testing.md requires."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
INVARIANT = r"(?:\d+(?:\.\d)?|one|liveness)-[a-z][a-z-]+"
SIM = ROOT / "tests/sim"


def invariants_of_the_code() -> set[str]:
    files = [path for path in SIM.rglob("*.py") if "bugs" not in path.relative_to(SIM).parts]
    modules = [path for path in files if not path.name.startswith("test_")]
    texts = [path.read_text() for path in modules]
    return {name for text in texts for name in re.findall(f'"({INVARIANT})"', text)}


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
