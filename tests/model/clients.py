"""The clients that steps use: some stay connected for the whole run, and one is new each time."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from typing import Any

import kvclient

NEW = "new"
NAMES = ("a", "b", "async", NEW)
USERS = ("ada", "bob")
"""Clients that log in as the user of that name, which is also the password."""
TIMEOUT_S = 15.0
_VIEWS = ("keyspace", "collection", "as_text", "lock", "table", "find")


class EventLoop:
    """An event loop on a thread of its own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def submit(self, coroutine: Coroutine) -> Future:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def close(self) -> None:
        """Cancel the remaining tasks and stop the thread."""
        self.submit(self._cancel_tasks()).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _cancel_tasks(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._loop.shutdown_asyncgens()
        await self._loop.shutdown_default_executor()


class Blocking:
    """Gives an AsyncClient, or an object that it returns, the interface of the blocking client."""

    def __init__(self, wrapped: Any, loop: EventLoop) -> None:
        self._wrapped = wrapped
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._wrapped, name)
        if not callable(found):
            return found

        def call(*args: Any, **kwargs: Any) -> Any:
            result = self._loop.submit(_awaited(lambda: found(*args, **kwargs))).result()
            is_async = name in _VIEWS or isinstance(result, AsyncIterator)
            return Blocking(result, self._loop) if is_async else result

        return call

    def __iter__(self) -> Blocking:
        return self

    def __next__(self) -> Any:
        row = self._loop.submit(_awaited(lambda: anext(self._wrapped, self))).result()
        if row is self:
            raise StopIteration
        return row


async def _awaited(call: Callable[[], Any]) -> Any:
    result = call()
    return await result if inspect.isawaitable(result) else result


class Clients:
    """The open clients by name. A client connects when it is first used."""

    def __init__(self, seeds: Callable[[], list[str]], loop: EventLoop) -> None:
        self._seeds = seeds
        self._loop = loop
        self._open: dict[str, Any] = {}
        self._tokens: dict[str, str] = {}
        self._sessions: dict[str, int] = {}
        self._numbers = itertools.count()

    def get(self, name: str, timeout: float = TIMEOUT_S) -> Any:
        """Return a client. Raises: KVError if it cannot connect."""
        if name not in self._open:
            token = self._tokens.get(name)
            if name == "async":
                client = kvclient.AsyncClient(self._seeds(), session=token, timeout=TIMEOUT_S)
                client = Blocking(client, self._loop)
                try:
                    client.status(timeout=min(timeout, 2.0))
                except kvclient.KVError:
                    client.close()
                    raise
            else:
                login = {"user": name, "password": name} if name in USERS else {}
                client = kvclient.Client(self._seeds(), session=token, timeout=TIMEOUT_S, **login)
            self._open[name] = client
        return self._open[name]

    def session(self, name: str) -> int:
        """Return a number that identifies the current session of a client."""
        if name not in self._sessions:
            self._sessions[name] = next(self._numbers)
        return self._sessions[name]

    def repeats(self, name: str) -> int:
        """Return how often a client has sent a request again."""
        if name not in self._open:
            return 0
        metrics = self._open[name].metrics
        return metrics.retries + metrics.reroutes + metrics.hedges

    def disconnect(self, name: str, *, keep_session: bool = False) -> None:
        """Close a client. The next client of that name resumes its session or starts a new one."""
        if not keep_session:
            self._tokens.pop(name, None)
            self._sessions.pop(name, None)
        if (client := self._open.pop(name, None)) is not None:
            if keep_session:
                self._tokens[name] = client.session.export()
            client.close()

    def close(self, *, keep_sessions: bool = False) -> None:
        for name in list(self._open):
            self.disconnect(name, keep_session=keep_sessions)
