"""Runs files of Valkey's Tcl tests with valkey_driver.tcl, and records them."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import recording

FILES = (
    "hyperloglog",
    "type/hash",
    "type/list",
    "type/list-2",
    "type/list-3",
    "type/set",
    "type/stream",
    "type/zset",
)
"""The files under tests/unit. A selection applies to these names, and not to single tests."""
_DETAILS_MAX = 600


def run(file: str) -> None:
    script = Path(__file__).with_suffix(".tcl")
    words = ["tclsh", script, recording.HOST, str(recording.PORT), file]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, errors="replace") as process:
        record_events(file, process.stdout)
    if process.returncode:
        recording.record(f"{file}: the end of the file", "failed", "tclsh has failed")


def record_events(file: str, lines: Iterable[str]) -> None:
    seen, current = Counter(), None
    for line in lines:
        if not line.startswith("event "):
            continue
        _, status, data = line.split(" ")
        text = bytes.fromhex(data).decode(errors="replace")
        if status == "testing":
            current = text
        elif status in ("ok", "err", "ignore", "skip"):
            name, why = current or "the code between tests", ""
            if status == "ignore":
                name, _, why = text.rpartition(": Tag: ")
            elif status == "skip":
                name, why = text, "left out, because it takes minutes"
            name, current = f"{file}: {' '.join((name or text).split())}", None
            seen[name] += 1
            name += f" ({seen[name]})" * (seen[name] > 1)
            if status == "err":
                recording.note_refusal(text)
                recording.record(name, "failed", text[:_DETAILS_MAX])
            else:
                recording.record(name, "passed" if status == "ok" else "skipped", why)


if __name__ == "__main__":
    for each in filter(recording.is_selected, FILES):
        run(each)
