"""Runs `promtool` on the shipped alerts."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

DEPLOY = Path(__file__).resolve().parents[2] / "docs/deploy"
ALERTS = DEPLOY / "alerts.yml"
PROMTOOL = os.environ.get("PROMTOOL") or shutil.which("promtool")
needs_promtool = pytest.mark.skipif(
    PROMTOOL is None, reason="no promtool here: it is in Debian's package prometheus"
)


def promtool(*words: str | Path) -> None:
    done = subprocess.run([PROMTOOL, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def series(name: str, values: str, **labels: str) -> dict[str, str]:
    reported = ", ".join(f'{key}="{value}"' for key, value in {"job": "kvnode", **labels}.items())
    return {"series": f"{name}{{{reported}}}", "values": values}
