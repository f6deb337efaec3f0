"""The manual's Django settings keep users logged in while nodes are killed.

CI serves the site with threads. A soak also serves it with the gunicorn on the PATH.
"""

from __future__ import annotations

import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.examples import blocks
from tests.support.processes.nodes import free_base, until
from tests.support.scale import is_soak, scaled

pytestmark = pytest.mark.slow

SITE = Path(__file__).parents[2] / "support/workloads/django_site.py"
USERS = scaled(4, soak=16)
VISITS_PER_PHASE = scaled(2, soak=10)


def native_settings(seeds, timeout_s=60):
    text = blocks("use/django.md", "python")["Django"]
    text = text.replace("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003", seeds)
    return f"{text}for each in CACHES.values(): each['LOCATION'] += '?timeout={timeout_s}'\n"


def redis_settings(nodes):
    addresses = [("127.0.0.1", int(each.rpartition(":")[2])) for each in nodes.local.addresses]
    recipe = blocks("redis/clients.md", "python")["Django"]
    return f"nodes = {addresses}\noptions = {{'socket_timeout': 60}}\n{recipe}"


@contextmanager
def serving(directory, settings, server="threads"):
    """Run the site, and yield its port."""
    port = free_base(1)
    shutil.copy(SITE, directory)
    (directory / "settings.py").write_text(settings)
    command = [sys.executable, SITE.name, str(port)]
    if server == "gunicorn":
        options = f"--preload --workers 4 --threads 4 --bind 127.0.0.1:{port}"
        command = ["gunicorn", *options.split(), "django_site"]
    log = directory / "site.log"
    with log.open("w") as file:
        environment = {**os.environ, "HOME": str(directory)}
        process = subprocess.Popen(
            command, cwd=directory, env=environment, stderr=file, start_new_session=True
        )

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        until(is_listening, what="the start of the site")
        yield port
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(*[line for line in log.read_text().splitlines() if '" 200 ' not in line], sep="\n")


class Browser:
    """Sends requests, and keeps the session cookie."""

    def __init__(self, port, cookie=""):
        self.port, self.cookie = port, cookie

    def get(self, path):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)) as connection:
            connection.request("GET", path, headers={"Cookie": self.cookie})
            response = connection.getresponse()
            self.cookie = response.getheader("Set-Cookie", self.cookie).partition(";")[0]
            return response.status, response.read().decode()


def visit_while_each_node_is_killed(nodes, port):
    """Return the number of visits, after checking that each found its session up to date."""
    browsers = [Browser(port) for _ in range(USERS)]
    visits, faults, end = [0] * USERS, [], threading.Event()

    def browse(user):
        while not end.is_set():
            status, text = browsers[user].get("/visit")
            visits[user] += 1
            if (status, text) != (200, f"{user} {visits[user]}"):
                faults.append({200: "stale", 401: "logged out"}.get(status, "failed"))

    def wait_for_visits():
        wanted = [count + VISITS_PER_PHASE for count in visits]
        until(lambda: all(map(int.__ge__, visits, wanted)), within_s=120, what="further visits")

    with ThreadPoolExecutor(USERS) as pool:
        logins = pool.map(lambda user: browsers[user].get(f"/login/{user}"), range(USERS))
        assert list(logins) == [(200, "")] * USERS
        running = [pool.submit(browse, user) for user in range(USERS)]
        try:
            for name in nodes.ids:
                wait_for_visits()
                nodes.kill(name)
                wait_for_visits()
                nodes.start(name)
                nodes.wait_linked()
        finally:
            end.set()
            for each in running:
                each.result()
    print(f"{sum(visits)} visits by {USERS} users; faults: {dict(Counter(faults))}")
    assert not faults
    return sum(visits)


@pytest.mark.parametrize("server", ["threads", "gunicorn"])
def test_killing_each_node_logs_nobody_out_and_counts_each_visit_once(survivors, tmp_path, server):
    if server == "gunicorn" and not (is_soak() and shutil.which("gunicorn")):
        pytest.skip("runs only in a soak, with gunicorn on the PATH")
    with serving(tmp_path, native_settings(survivors.seeds), server) as port:
        ada = Browser(port)
        ada.get("/login/ada")
        assert ada.get("/clear")[0] == 200
        assert ada.get("/total") == (200, "None")
        visits = visit_while_each_node_is_killed(survivors, port)
        assert ada.get("/total") == (200, str(visits))
        assert ada.get("/whoami") == (200, "ada")


def test_redis_recipe_survives_each_kill_and_does_not_clear_default(survivors, tmp_path):
    with serving(tmp_path, redis_settings(survivors)) as port, survivors.client(timeout=60) as db:
        db.put("order", b"pears")
        if is_soak():
            visit_while_each_node_is_killed(survivors, port)
        browser = Browser(port)
        browser.get("/login/ada")
        assert browser.get("/clear")[0] == 200
        assert browser.get("/total") == (200, "None")
        assert db.get("order") == b"pears"


def test_an_outage_fails_the_request_and_leaves_the_cookie(tmp_path):
    with serving(tmp_path, native_settings(f"127.0.0.1:{free_base(1)}", 0.1)) as port:
        browser = Browser(port, "sessionid=abcdefghijklmnop")
        assert [browser.get(path)[0] for path in ("/visit", "/whoami")] == [500, 500]
        assert browser.cookie == "sessionid=abcdefghijklmnop"
