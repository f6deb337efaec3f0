"""An application with module-level clients, which test_process_models.py runs in many servers.

Each job works until the test has killed a node. Jobs and test signal each other through files in
the working directory.
"""

import asyncio
import atexit
import os
import time
from pathlib import Path
from uuid import uuid4

from django.conf import settings
from django.core.cache import cache
from django.utils.asyncio import async_unsafe

import kvclient

settings.configure(
    CACHES={"default": {"BACKEND": "kvclient.django.KvnodeCache"}},
)
texts = kvclient.Client().as_text()
async_db = kvclient.AsyncClient()
cache.get("k")  # The cache connects before any fork.
atexit.register(cache.set_many, {f"{os.environ['ROW']}:{name}": "exited" for name in "ab"})


def _keys():
    """Yield new keys, before, during and after the node's death."""
    job = uuid4().hex
    yield job
    Path(f"started.{job}").touch()
    while not Path("killed").exists():
        yield uuid4().hex
    yield from (uuid4().hex for _ in range(3))
    Path(f"finished.{job}").touch()


@async_unsafe
def _query():
    """Raise SynchronousOnlyOperation if an event loop seems to be running, as every query does."""


def job(view=texts):
    for key in _keys():
        view.put(key, "v")
        assert view.get(key) == "v"
        assert view.raw.ping()
        assert cache.set_many({key: 1, f"{key}b": 2}) == []
        assert cache.get(key) == 1
        _query()
        time.sleep(0.05)


async def async_job():
    for key in _keys():
        await async_db.put(key, b"v")
        assert await async_db.get(key) == b"v"
        await cache.aset(key, 1)
        assert await cache.aget(key) == 1
        await asyncio.sleep(0.05)


def wsgi(environ, start_response):
    job()
    start_response("204 No Content", [])
    return []


async def asgi(scope, receive, send):
    await async_job()
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})
