"""A pytest plugin that records the tests of rq, and points their clients at the given server."""

from __future__ import annotations

import functools
import inspect

import recording
import redis
from redis_py_plugin import pytest_runtest_logreport  # noqa: F401 (a hook of this plugin too)

_original_init = redis.Redis.__init__


@functools.wraps(_original_init)
def _init(self, **options):
    """The tests name no address, and would otherwise use Redis's default port."""
    _original_init(self, **{"host": recording.HOST, "port": recording.PORT} | options)


redis.Redis.__init__ = _init


def pytest_collection_modifyitems(items):
    items[:] = [
        item
        for item in items
        if recording.is_selected(item.nodeid)
        and "ConnectionPool(" not in inspect.getsource(item.function)  # It has its own address.
    ]
