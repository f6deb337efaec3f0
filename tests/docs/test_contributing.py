"""The recipe in CONTRIBUTING.md names existing files, and its example passes."""

import re
from pathlib import Path

import pytest

from tests.support.examples import examples

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "CONTRIBUTING.md").read_text("utf-8")


def test_each_step_of_the_recipe_names_an_existing_file():
    files = re.findall(r"^\| \d+ \| (\S+) \|", PAGE, re.MULTILINE)
    assert files
    assert [name for name in files if not (ROOT / name).is_file()] == []


def test_the_example_of_a_test_passes():
    (code,) = (each.text for each in examples(PAGE) if each.language == "python")
    names = {}
    exec(code, names)
    (test,) = (value for name, value in names.items() if name.startswith("test_"))
    test()
