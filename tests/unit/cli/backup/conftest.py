"""A fixture for a backup directory that is open for writing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.cli.backup.folder import BackupFolder


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[BackupFolder]:
    made = BackupFolder(tmp_path / "backups")
    with made.written():
        yield made
