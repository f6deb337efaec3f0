"""The scenario scripts and the tour show what the code really does."""

import re

import pytest

from tests.scripts.runner import SCRIPTS, TOUR, recorded, with_excerpts

ADVICE = "if the change is intended, run `python -m tests.scripts` and review the diff"


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_produces_its_recorded_output(path):
    script = path.read_text()
    assert recorded(script) == script, ADVICE


def test_every_transcript_in_the_tour_comes_from_a_script():
    page = TOUR.read_text()
    emptied = re.sub(r"```text\n.*?```", "```text\n```", page, flags=re.DOTALL)
    assert with_excerpts(emptied) == page, ADVICE


def test_recording_replaces_wrong_output():
    assert recorded("> put apple\n    failed\n") == (
        "> put apple\n    n1 -> client  ok, acknowledged by n1 n2\n"
    )
