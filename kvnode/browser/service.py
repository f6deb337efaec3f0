"""Runs the key browser's requests, which arrive on the HTTP port's thread, on the node's loop.

Invariants:
- A request counts towards the limit until its reads have ended, even if its client has left.
- A bug in a view fails only that request.
"""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus

from kvnode.browser import listings
from kvnode.browser.documents import Json, Query, message_of, parse_query
from kvnode.browser.key_view import key_view
from kvnode.core.messages.events import ErrorCode
from kvnode.core.messages.scans import ScanDetail
from kvnode.redis.procedures.driver import Driver
from kvnode.redis.procedures.steps import Steps, without_use
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Host, NoConnection, Session
from kvnode.runtime.access.principals import Principal
from kvnode.runtime.admin.conflicts import Conflicts
from kvnode.runtime.clients.requests import Caller
from kvnode.runtime.clients.validation import InvalidOperation

_Result = tuple[HTTPStatus, Json]

_REQUESTS_MAX = 8
_TIMEOUT_S = 20.0
_UNAVAILABLE = HTTPStatus.SERVICE_UNAVAILABLE
_STATUSES = {
    None: HTTPStatus.BAD_REQUEST,
    ErrorCode.INVALID_REQUEST: HTTPStatus.BAD_REQUEST,
    ErrorCode.UNKNOWN_KEYSPACE: HTTPStatus.NOT_FOUND,
    ErrorCode.UNAUTHENTICATED: HTTPStatus.FORBIDDEN,
    ErrorCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
}


class KeyBrowser:
    """Serves /keys.json for one node."""

    def __init__(self, host: Host, driver: Driver, conflicts: Conflicts) -> None:
        self._host, self._driver, self._conflicts = host, driver, conflicts
        self._loop = asyncio.get_running_loop()
        self._running = 0

    async def keys_json(self, principal: Principal, query: str) -> tuple[HTTPStatus, bytes]:
        """Return the status and the JSON for a query string. Runs on the HTTP port's loop.

        Raises:
            TimeoutError: The node's event loop is stalled or closed.
        """
        if self._loop.is_closed():
            raise TimeoutError
        result = asyncio.run_coroutine_threadsafe(self._run(principal, query), self._loop)
        async with asyncio.timeout(_TIMEOUT_S):
            status, document = await asyncio.wrap_future(result)
        return status, json.dumps(document, separators=(",", ":")).encode()

    async def _run(self, principal: Principal, query: str) -> _Result:
        if why := self._host.why_closed():
            return _UNAVAILABLE, {"error": why}
        if self._running >= _REQUESTS_MAX:
            text = f"the key browser is already serving {_REQUESTS_MAX} requests; try again"
            return _UNAVAILABLE, {"error": text}
        caller = Caller(principal, share="the key browser")
        result: asyncio.Future[_Result] = self._loop.create_future()
        self._driver.run(self._respond(caller, query), caller, result.set_result)
        return await asyncio.shield(result)

    def _respond(self, caller: Caller, query: str) -> Steps[_Result]:
        self._running += 1
        try:
            return HTTPStatus.OK, (yield from without_use(self._view(caller, parse_query(query))))
        except CommandError as error:
            return _STATUSES.get(error.cause, _UNAVAILABLE), {"error": message_of(error)}
        except InvalidOperation as error:
            return _STATUSES.get(error.code, _UNAVAILABLE), {"error": str(error)}
        except Exception as bug:  # noqa: BLE001 (passed on: it is logged as an alarm)
            self._host.on_bug("/keys.json", bug)
            return HTTPStatus.INTERNAL_SERVER_ERROR, {"error": "internal error; see the node's log"}
        finally:
            self._running -= 1

    def _view(self, caller: Caller, query: Query) -> Steps[Json]:
        session = Session(
            id=0,
            host=self._host,
            client=NoConnection(),
            caller=caller,
            is_authenticated=True,
            keyspace=query.keyspace,
            protocol=3,
            uses_lists=False,
        )
        match query.view:
            case "keyspaces":
                return listings.keyspaces(session)
            case "keys":
                return (yield from listings.names(session, query, ScanDetail.KEYS))
            case "collections":
                return (yield from listings.names(session, query, ScanDetail.COLLECTIONS))
            case "conflicts" | "open":
                return (yield from listings.conflicts(session, self._conflicts, query))
            case "key":
                return (yield from key_view(session, query))
            case _:
                views = "keyspaces, keys, collections, conflicts, open or key"
                raise CommandError(f"view must be {views}")
