"""The recipe in CONTRIBUTING.md names existing files, and its example passes."""

import re
from pathlib import Path

import pytest

from tests.support.examples import examples

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "CONTRIBUTING.md").read_text("utf-8")


def test_each_step_of_the_recipe_names_a_file_that_handles_touches():
    files = re.findall(r"^\| \d+ \| (\S+) \|", PAGE, re.MULTILINE)
    assert files
    assert [name for name in files if "touch" not in (ROOT / name).read_text("utf-8").lower()] == []


def test_the_example_of_a_test_passes():
    (code,) = (each.text for each in examples(PAGE) if each.language == "python")
    names = {}
    exec(code, names)
    names["test_a_touched_value_expires"]()
