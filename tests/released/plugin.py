"""A pytest plugin that leaves out the tests in explained.toml, and shows their explanations."""

import tomllib
from pathlib import Path

import pytest

EXPLAINED = tomllib.loads(Path(__file__).with_name("explained.toml").read_text())


def pytest_ignore_collect(collection_path, config):
    """Leave out a file that is explained as a whole. It may fail on import."""
    return str(collection_path.relative_to(config.rootpath)) in EXPLAINED or None


def pytest_collection_modifyitems(items):
    for item in items:
        if why := EXPLAINED.get(item.nodeid) or EXPLAINED.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(reason=why, run=False))
