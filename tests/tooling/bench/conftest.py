"""Fixtures for the tests of the benchmarks."""

import tempfile

import pytest


@pytest.fixture(autouse=True)
def own_temporary_directory(tmp_path, monkeypatch):
    """Keep a benchmark that runs without `--dir` below its test's directory."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
