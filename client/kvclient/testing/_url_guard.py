"""Keeps the tests that use the shared cluster away from a developer's own cluster.

An application can replace KVNODE_URL at any time, usually with `load_dotenv(override=True)`. It may
keep that URL, or a client for it, even after the variable has been restored.

Invariants, for a test that uses the shared cluster:
- It does not begin while KVNODE_URL names a foreign cluster, or while a client is open for a
  foreign cluster that the variable has named.
- It cannot create such a client, and it fails even if the application catches the refusal.

A cluster is foreign unless the kit has opened it in this process. Other tests are not affected, nor
are clients for addresses that KVNODE_URL has never named.
"""

from __future__ import annotations

import gc
from collections.abc import Generator
from typing import NoReturn

import pytest

from kvclient.testing import environment, open_clients

_ADVICE = (
    "This test uses shared_kvcluster, so it was stopped, but imports and other tests may have "
    "written there. The usual cause is load_dotenv(override=True): leave out `override` in tests. "
    "To use another cluster on purpose, pass its address to the client, and leave KVNODE_URL "
    "unchanged."
)


class UrlGuard:
    """A pytest plugin that fails a test of the shared cluster before it reaches a foreign one."""

    def __init__(self) -> None:
        self._foreign: set[tuple[str, ...]] = set()
        """The seeds of each foreign cluster that KVNODE_URL has named."""
        self._is_guarding = False
        self._refusal = ""

    def guard_test(self) -> None:
        """Guard the current test until its teardown has ended, or fail it now."""
        self._is_guarding = True
        self._check_test()
        if any(map(open_clients.any_with, self._foreign)):
            gc.collect()  # A client that nothing refers to is harmless.
            for seeds in filter(open_clients.any_with, self._foreign):
                self._refuse("a client is still open for {}, which KVNODE_URL named earlier", seeds)

    def on_client(self, seeds: tuple[str, ...]) -> None:
        """Refuse a guarded test's new client if it is for a foreign cluster."""
        named = self._read_environment()
        if self._is_guarding and seeds in self._foreign:
            if seeds == named:
                self._check_test()
            self._refuse("a client was created for {}, which KVNODE_URL named earlier", seeds)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self) -> None:
        """Remember a URL that an import has set, before a fixture can replace it."""
        self._read_environment()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None, None, None]:
        """Check what the fixtures have done, and then what the test has done."""
        self._check_test()
        try:
            yield
        except (Exception, BaseExceptionGroup):
            self._check_test()  # The error may be only the consequence of a refusal.
            raise
        self._check_test()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None, None, None]:
        """End the guard, and report a refusal that a fixture's teardown has caught."""
        self._read_environment()
        self._refusal = ""
        try:
            yield
        finally:
            refusal, self._refusal, self._is_guarding = self._refusal, "", False
        if refusal:
            pytest.fail(refusal, pytrace=False)

    def _read_environment(self) -> tuple[str, ...]:
        if seeds := environment.foreign_seeds():
            self._foreign.add(seeds)
        return seeds

    def _check_test(self) -> None:
        if (seeds := self._read_environment()) and self._is_guarding:
            self._refuse("KVNODE_URL no longer names the shared cluster, but {}", seeds)
        if self._refusal:
            pytest.fail(self._refusal, pytrace=False)

    def _refuse(self, reason: str, seeds: tuple[str, ...]) -> NoReturn:
        self._refusal = f"{reason.format(','.join(seeds))}. {_ADVICE}"
        pytest.fail(self._refusal, pytrace=False)  # `except Exception` does not catch this.
