"""Runs `async def` tests, and provides the `site` fixture: a node with the Redis front end."""

from __future__ import annotations

import asyncio
import inspect

import pytest

_TIMEOUT_S = 100
"""Below pytest's timeout, so that a test that hangs fails at its `await`."""


def pytest_configure(config):
    config.addinivalue_line("markers", "site(...): the arguments of the test's `RedisSite`")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Run an async test on the event loop of its fixtures, or else on a new one."""
    test, fixtures = pyfuncitem.obj, pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test):
        return None

    async def limited():
        async with asyncio.timeout(_TIMEOUT_S):
            await test(**{name: fixtures[name] for name in inspect.signature(test).parameters})

    fixtures.get("loop_runner", asyncio).run(limited())
    return True


@pytest.fixture
def loop_runner():
    """Provide the event loop that an async test shares with its fixtures."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture
def site(request, loop_runner):
    """Provide a new `RedisSite`, which must raise no alarm. `pytest.mark.site` configures it."""
    from tests.unit.redis.builders import RedisSite  # noqa: PLC0415 (most tests need no server)

    for name in request.fixturenames:
        if name != "site":  # Other fixtures come first, because they patch what the node uses.
            request.getfixturevalue(name)
    mark = request.node.get_closest_marker("site", pytest.mark.site.mark)

    async def create():
        return RedisSite(*mark.args, **mark.kwargs)

    created = loop_runner.run(create())
    yield created
    loop_runner.run(created.__aexit__(None))
