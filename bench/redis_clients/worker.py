"""The worker for Django, Flask-Session and redis-py. bench.redis_clients.scenario describes it.

docs/redis/clients.md quotes the settings in this file, and a test compares the two.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

from redis.backoff import ConstantBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry
from redis.sentinel import Sentinel

Nodes = list[tuple[str, int]]
_FINAL_ATTEMPTS = 5
_CLIENT_REPR = re.compile(r"<redis\.client\.Redis\(.*?port=(\d+).*?\)>\)>\)>")
"""Matches the long description of each sentinel in a MasterNotFoundError."""
urlpatterns: list[Any] = []
"""The Django application's routes."""


class Library(NamedTuple):
    """The two calls of the load."""

    write: Callable[[str], Any]
    """Stores a value under a new key. Its result is passed to `has`."""
    has: Callable[[str, Any], bool]
    """Returns whether a read finds the value."""


def _redis_py(nodes: Nodes, options: dict[str, Any]) -> Library:
    return _plain(_primary(nodes, options))


def _primary(nodes: Nodes, options: dict[str, Any]) -> Any:
    sentinel = Sentinel(nodes, sentinel_kwargs=options)
    db = sentinel.master_for("mymaster", **options)
    return db  # noqa: RET504 (the manual quotes the assignment)


def _redis_py_cluster(nodes: Nodes, options: dict[str, Any]) -> Library:
    db = RedisCluster(startup_nodes=[ClusterNode(*node) for node in nodes], **options)
    return _plain(db)


def _plain(db: Any) -> Library:
    return Library(lambda key: db.set(key, key), lambda key, _: db.get(key) == key.encode())


def _django(nodes: Nodes, options: dict[str, Any]) -> Library:
    from django.conf import settings
    from django.core.cache import cache
    from django.core.cache.backends.redis import RedisCache
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path
    from redis.sentinel import SentinelManagedConnection, SentinelManagedSSLConnection

    base = SentinelManagedSSLConnection if options.get("ssl") else SentinelManagedConnection

    class FailoverConnection(base):  # type: ignore[misc, valid-type]
        def send_packed_command(self, command: list[bytes], check_health: bool = True) -> None:
            self.connect()  # After a failure, this asks the sentinels for another node.
            super().send_packed_command(command, check_health)

    CACHES = {
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": "redis://{}:{}/1".format(*nodes[0]),
            "OPTIONS": {
                "pool_class": "redis.sentinel.SentinelConnectionPool",
                "connection_class": FailoverConnection,
                "retry": Retry(ConstantBackoff(0.1), 3),
                "service_name": "mymaster",
                "sentinel_manager": Sentinel(nodes, sentinel_kwargs=options),
                **options,
            },
        }
    }
    SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    settings.configure(
        CACHES=CACHES,
        SESSION_ENGINE=SESSION_ENGINE,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["localhost"],
        SECRET_KEY=os.urandom(16).hex(),
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )

    # Django treats an error in reading a session as a missing session. The error is recorded here,
    # so that the request counts as failed and not as a stale read.
    errors, plain_get = threading.local(), RedisCache.get

    def get(*arguments: Any, **named: Any) -> Any:
        try:
            return plain_get(*arguments, **named)
        except Exception as error:
            errors.last = error
            raise

    RedisCache.get = get

    def view(request: Any, key: str) -> Any:
        if request.method == "POST":
            request.session["key"] = key
            cache.set(key, key, timeout=3_600)
            return HttpResponse()
        errors.last = None
        in_session = request.session.get("key")
        if errors.last is not None:
            raise errors.last
        return HttpResponse(key if in_session == cache.get(key) == key else "")

    urlpatterns.append(path("<key>", view))
    return _browser(get_wsgi_application())


def _flask_session(nodes: Nodes, options: dict[str, Any]) -> Library:
    from flask import Flask, request, session
    from flask_session import Session

    app, db = Flask(__name__), _primary(nodes, options)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=db)
    Session(app)
    app.config.update(PROPAGATE_EXCEPTIONS=True)

    def view(key: str) -> str:
        if request.method == "POST":
            session["key"] = key
        return str(session.get("key"))

    app.add_url_rule("/<key>", view_func=view, methods=["GET", "POST"])
    return _browser(app)


def _browser(application: Any) -> Library:
    """Return calls that open a new session with a POST, and read it with a GET and its cookie."""
    from werkzeug.test import Client

    def send(method: str, key: str, **headers: str) -> Any:
        # A cookie jar would drop the cookie after one failed read, and the session would seem lost.
        client = Client(application, use_cookies=False)
        response = client.open(f"/{key}", method=method, headers=headers, buffered=True)
        if response.status_code != HTTPStatus.OK:
            raise RuntimeError(response.status)
        return response

    return Library(
        write=lambda key: send("POST", key).headers["Set-Cookie"].partition(";")[0],
        has=lambda key, cookie: send("GET", key, Cookie=cookie).text == key,
    )


_LIBRARIES = {
    "django": _django,
    "flask-session": _flask_session,
    "redis-py": _redis_py,
    "redis-py-cluster": _redis_py_cluster,
}


def _report(*words: object) -> None:
    os.write(sys.stdout.fileno(), f"{' '.join(map(str, words))}\n".encode())


def _call(library: Library, prefix: str, pause_s: float, end: threading.Event) -> None:
    written = {}
    for key in (f"{prefix}-{number}" for number in itertools.count()):
        if end.wait(pause_s):
            break
        began = time.monotonic()
        try:
            written[key] = library.write(key)
            _report("acknowledged", _ms_since(began))
            began = time.monotonic()
            _report("read" if library.has(key, written[key]) else "stale", _ms_since(began))
        except Exception as error:  # noqa: BLE001 (every error of the library is counted)
            text = f"{type(error).__name__}: {error}".split("\n")[0]
            text = _CLIENT_REPR.sub(r"port \1", text)
            _report("failed", _ms_since(began), time.time_ns() // 1_000_000, text)
    for key, result in written.items():
        _report("kept" if _insist(partial(library.has, key, result)) else "lost", key)


def _insist(read: Callable[[], bool]) -> bool:
    """Repeat a final read that raises an error."""
    for _ in range(_FINAL_ATTEMPTS - 1):
        try:
            return read()
        except Exception as error:  # noqa: BLE001 (the last attempt raises it)
            print("a final read failed:", error, file=sys.stderr)
    return read()


def _ms_since(began: float) -> int:
    return int(1_000 * (time.monotonic() - began))


def main() -> None:
    """Run the load until standard input ends, and then check the keys."""
    settings = json.loads(sys.argv[1])
    timeout_s = settings["timeout_s"]
    options = {"socket_timeout": timeout_s, "socket_connect_timeout": timeout_s}
    if settings["login"]:
        username, password, ca = (settings["login"][n] for n in ("username", "password", "ca"))
        options |= {"username": username, "password": password, "ssl": True, "ssl_ca_certs": ca}
    nodes = [(node["host"], node["port"]) for node in settings["nodes"]]
    name, end = settings["client"], threading.Event()
    library = _LIBRARIES[name](nodes, options)
    with ThreadPoolExecutor(settings["callers"]) as pool:
        callers = [
            pool.submit(_call, library, f"{name}-{caller}", settings["pause_ms"] / 1_000, end)
            for caller in range(settings["callers"])
        ]
        sys.stdin.read()
        end.set()
    for caller in callers:
        caller.result()


if __name__ == "__main__":
    main()
