"""Lines of the log, as text and as JSON."""

from __future__ import annotations

import json
import logging
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from kvnode.lifecycle.log_lines import JsonLines, shape_output
from kvnode.lifecycle.logs import Output, TextLines, begin_logging


def record(template: str, *args: Any, exc_info: Any = None) -> logging.LogRecord:
    made = logging.LogRecord("kvnode", logging.INFO, __file__, 1, template, args, exc_info)
    made.created, made.msecs = 1_798_102_800.25, 250
    return made


HEAD = {"time": "2026-12-24T09:00:00.250Z", "level": "INFO"}


@pytest.mark.parametrize(
    ("template", "args", "expected"),
    [
        ("partitions_proven", (), {"event": "partitions_proven"}),
        ("faults 5%d", (), {"event": "faults", "text": "5%d"}),
        (
            "peer_%s peer=%s why=%s",
            ("down", "n2", 'said "no way=here"\n\x1b[2J'),
            {"event": "peer_down", "peer": "n2", "why": 'said "no way=here"\n\x1b[2J'},
        ),
        ("ready peers_up=%d", (0,), {"event": "ready", "peers_up": 0}),
        (
            "serving node=%s incarnation=%016x start=%d",
            ("n1", 255, 3),
            {"event": "serving", "node": "n1", "incarnation": "00000000000000ff", "start": 3},
        ),
        (
            "alarm nodes_not_heeded nodes=%s why=100%% of %s was founded without them",
            ("n6", "c"),
            {
                "event": "alarm",
                "text": "nodes_not_heeded",
                "nodes": "n6",
                "why": "100% of c was founded without them",
            },
        ),
    ],
)
def test_json_line_separates_the_event_and_its_fields(template: str, args: tuple, expected: dict):
    line = JsonLines().format(record(template, *args))
    assert "\n" not in line
    assert json.loads(line) == {**HEAD, **expected}


def test_a_crash_is_one_line_too():
    try:
        raise ValueError("bad")
    except ValueError:
        line = JsonLines().format(record("crashed", exc_info=sys.exc_info()))
    assert "\n" not in line
    assert json.loads(line)["traceback"].endswith("ValueError: bad")


@pytest.mark.parametrize(("kind", "begins"), [("text", b"2"), ("json", b"{"), ("none", b"")])
def test_log_format_applies_to_standard_output_but_not_the_file(
    kind: str, begins: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads, writes = os.pipe()
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    file = begin_logging(tmp_path, bytes_max=1_000)
    root.handlers = [file, output := Output(writes)]
    shape_output(kind)
    root.warning("was_away ms=%d", 7)
    output.close()
    file.close()
    os.close(writes)
    with os.fdopen(reads, "rb") as reported:
        assert reported.read()[:1] == begins
    assert (tmp_path / "node.log").read_text().endswith("Z WARNING was_away ms=7\n")


def test_text_line_has_time_level_event_and_fields():
    line = TextLines().format(record("peer_%s peer=%s", "up", "n2"))
    assert line == "2026-12-24T09:00:00.250Z INFO peer_up peer=n2"
