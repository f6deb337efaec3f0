"""Builds and runs tests/porcupine, which checks histories with the Porcupine checker."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[1] / "porcupine"


def build(folder):
    """Build the program in `folder`. Skip the test if Go or Porcupine's source is unavailable."""
    if shutil.which("go") is None:
        pytest.skip("Go is not installed, so Porcupine cannot check the history")
    try:
        fetched = _go("mod", "download", timeout=120)
    except subprocess.TimeoutExpired:
        pytest.skip("Go could not download Porcupine within two minutes")
    assert "checksum mismatch" not in fetched.stderr, fetched.stderr
    if fetched.returncode:
        pytest.skip(f"Go could not download Porcupine: {fetched.stderr.strip()}")
    program = folder / "porcupine"
    built = _go("build", "-buildvcs=false", "-o", program, ".", timeout=600)
    assert built.returncode == 0, built.stderr
    return program


def _go(*words, timeout):
    return subprocess.run(
        ["go", *words], cwd=SOURCE, capture_output=True, text=True, timeout=timeout, check=False
    )


def check(program, history_file):
    """Return Porcupine's result for each `keyspace/key`: Ok, Illegal, or Unknown on a timeout."""
    done = subprocess.run(
        [program, "-timeout", "5m", history_file], capture_output=True, text=True, check=False
    )
    assert done.returncode in (0, 1), done.stderr
    return json.loads(done.stdout)
