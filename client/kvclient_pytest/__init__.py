"""Loads the test kit's pytest plugin before a file that enables it is imported.

pytest reads `pytest_plugins` only after it has imported a file. By then, the file's imports may
have created a client from the developer's own KVNODE_URL. pytest finds this module through an entry
point, in every suite. A suite that does not enable the plugin must not notice it. The module
therefore lies outside kvclient, imports nothing new, and uses only hooks that old pytests have.
"""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable
from glob import glob
from pathlib import Path

import pytest

_PLUGIN = "kvclient.testing.fixture"


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Check the conftest.py files that pytest imports at its start."""
    here, root = early_config.invocation_params.dir, early_config.rootpath
    options = early_config.known_args_namespace
    words = [each.partition("::")[0] for each in options.file_or_dir]
    if not words and here == root:
        for pattern in early_config.getini("testpaths"):
            words += glob(pattern, root_dir=root, recursive=True)  # noqa: PTH207 (as pytest does)
    # The suite's own options are not known yet, so their values are among the words, and can be any
    # text. `os.path.exists` raises no error for those, unlike the methods of `Path`.
    paths = [(here / each).resolve() for each in words if os.path.exists(here / each)]  # noqa: PTH110
    for path in () if options.noconftest else paths or [here]:
        folders = {path, *path.parents, *path.glob("test*")} - {*root.parents}
        _load_if_enabled(early_config, (folder / "conftest.py" for folder in folders))


def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> None:
    """Check a selected test file. pytest lists all files of a directory, even if only one of them
    is selected, and does so before it imports the first.
    """
    is_named, patterns = parent.session.isinitpath, parent.config.getini("python_files")
    is_test = any(map(file_path.match, patterns))
    if is_named(file_path) or (is_test and any(map(is_named, file_path.parents))):
        _load_if_enabled(parent.config, [file_path])


if not hasattr(pytest, "version_tuple"):  # pytest 6 would refuse the argument `file_path`.
    del pytest_collect_file


def _load_if_enabled(config: pytest.Config, files: Iterable[Path]) -> None:
    if not config.pluginmanager.has_plugin(_PLUGIN) and any(map(_enables_plugin, files)):
        config.pluginmanager.import_plugin(_PLUGIN)


def _enables_plugin(file: Path) -> bool:
    try:
        source = file.read_bytes()
        statements = ast.parse(source).body if _PLUGIN.encode() in source else []
    except (OSError, SyntaxError, ValueError):
        return False  # The file does not exist, or pytest will report the error.
    texts = map(ast.unparse, statements)
    return any(text.startswith("pytest_plugins") and _PLUGIN in text for text in texts)
