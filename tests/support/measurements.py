"""Prints a test's measurements and passes them to the soak, which stores them with the date.

Reporting a measurement never affects whether a test passes. `KVNODE_FIGURES`, which `python -m
tests.soak` sets, names the file to which the measurements are appended.
"""

from __future__ import annotations

import os
from pathlib import Path

VARIABLE = "KVNODE_FIGURES"


def report_measurements(what: str, **measurements: object) -> None:
    """Report the measurements of one test. `what` names the test's variant."""
    text = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in measurements.items())
    line = f"{what}: {text}"
    print(line)
    if name := os.environ.get(VARIABLE):
        with Path(name).open("a", encoding="utf-8") as file:
            file.write(line + "\n")
