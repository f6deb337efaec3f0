"""Fixtures for the tests of typed keys."""

import pytest

from kvnode.redis.typed.lists import passes


@pytest.fixture
def no_passes(monkeypatch):
    """Leave only the passes that an invalid memory needs."""
    monkeypatch.setattr(passes, "is_pass_due", lambda *_: False)
