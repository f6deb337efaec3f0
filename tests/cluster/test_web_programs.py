"""docs/patterns.md: its programs and their tests run as they stand on the page."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes import environment

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "patterns.md"
_BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_FILE = re.compile(r"`(\w+\.py)`:$", re.MULTILINE)


def programs(page: str) -> dict[str, str]:
    """Return the files of the page: each example goes into the one named right before it, else into
    `shop.py`."""
    files: dict[str, str] = {}
    end = 0
    for block in _BLOCK.finditer(page):
        named = _FILE.findall(page[end : block.start()])
        name, end = named[-1] if named else "shop.py", block.end()
        files[name] = files.get(name, "") + block[1] + "\n\n"
    return files


def test_the_programs_of_the_page_do_what_it_says(tmp_path: Path) -> None:
    files = programs(PAGE.read_text("utf-8"))
    assert list(files) == ["shop.py", "api.py", "conftest.py", "test_shop.py"]
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8")
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout[-6_000:] + ran.stderr[-2_000:]
