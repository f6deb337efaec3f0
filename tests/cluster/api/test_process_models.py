"""In each kind of Python process, an application starts, survives a node, and exits cleanly."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

import kvclient
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

_HOSTED = Path(__file__).parents[2] / "support" / "hosted"
_GUNICORN = "-m gunicorn application:wsgi -b fd://{fd} -t 0 --no-control-socket"
_CELERY = "-m celery -A in_celery worker -c 2 --without-mingle --without-gossip --without-heartbeat"
_UWSGI = (
    "-c __import__('pyuwsgi').run() --module application:wsgi --http-socket fd://{fd} --master "
    "--processes 2 --enable-threads --die-on-term --need-app"
)
_ROWS = {  # Python's arguments, and the number of concurrent jobs
    "gunicorn-sync": (f"{_GUNICORN} -w 2 --preload", 2),
    "gunicorn-threads": (f"{_GUNICORN} --threads 3", 3),
    "gunicorn-gevent": (f"{_GUNICORN} -k gevent", 3),
    "gunicorn-gevent-preload": (f"{_GUNICORN} -k gevent --preload", 3),
    "uvicorn": ("-m uvicorn application:asgi --fd {fd} --lifespan off", 3),
    "uwsgi": (_UWSGI, 2),
    "celery-prefork": (f"{_CELERY} -P prefork", 2),
    "celery-gevent": (f"{_CELERY} -P gevent", 2),
    "multiprocessing-fork": ("in_pool.py fork", 2),
    "multiprocessing-spawn": ("in_pool.py spawn", 2),
    "pytest-asyncio": ("-m pytest -q -s -p asyncio in_pytest.py", 1),
}
_COMPLAINT = re.compile(r"warning|error|traceback|exception|was destroyed", re.IGNORECASE)
_UNRELATED = re.compile(r"as root|superuser|security_error")
"""Servers warn if they run as root."""


@pytest.mark.parametrize("row", long_except(_ROWS, "gunicorn-gevent", "uwsgi"))
def test_application_survives_a_node_and_exits_cleanly(survivors, tmp_path, row):
    if row == "uwsgi" and find_spec("pyuwsgi") is None:
        pytest.skip("runs only on Linux on x86-64, with pyuwsgi")
    arguments, jobs = _ROWS[row]
    shutil.copytree(_HOSTED, tmp_path, dirs_exist_ok=True)
    log = tmp_path / "log"

    def have_all(state):
        has_ended = process.poll() is not None
        is_reached = len(list(tmp_path.glob(f"{state}.*"))) == jobs
        assert is_reached or not (has_ended or "Traceback" in log.read_text())
        return is_reached

    def clean_up():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        print(log.read_text())

    with ExitStack() as stack:
        db = stack.enter_context(survivors.client(timeout=60))
        db.create_keyspace("django", sloppy=False, exist_ok=True)
        wait_for_topology(db)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        process = subprocess.Popen(
            [sys.executable, *arguments.format(fd=listener.fileno()).split()],
            cwd=tmp_path,
            env=os.environ
            | {
                "KVNODE_URL": f"kvnode://{survivors.seeds}?timeout=60",
                "ROW": row,
                "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            },
            stdin=subprocess.DEVNULL,
            stdout=stack.enter_context(log.open("a")),
            stderr=subprocess.STDOUT,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        stack.enter_context(process)
        stack.callback(clean_up)
        requests = [
            stack.enter_context(socket.create_connection(listener.getsockname(), timeout=60))
            for _ in range(jobs if "{fd}" in arguments else 0)
        ]
        for request in requests:
            request.sendall(b"GET / HTTP/1.0\r\n\r\n")
        until(lambda: have_all("started"), within_s=120)
        survivors.kill("n1")
        (tmp_path / "killed").touch()
        until(lambda: have_all("finished"))
        for request in requests:
            with request, request.makefile("rb") as response:
                assert b" 204 " in response.read()
        if row == "uwsgi":  # A worker skips the exit handlers until it has logged its request.
            until(lambda: log.read_text().count("GET /") == jobs)

        if requests or "celery" in row:
            # After SIGTERM, uvicorn kills itself without running the exit handlers.
            process.send_signal(signal.SIGINT if row == "uvicorn" else signal.SIGTERM)
        assert process.wait(60) == 0
        lines = log.read_text().splitlines()
        assert [x for x in lines if _COMPLAINT.search(x) and not _UNRELATED.search(x)] == []
        assert all(db.keyspace("django").get(f"django::1:{row}:{name}") for name in "ab")


@pytest.mark.skipif(find_spec("pyuwsgi") is None, reason="runs only on Linux on x86-64")
@pytest.mark.parametrize("option", ["", "--master"])
def test_no_thread_runs_between_calls_in_the_process_that_forks_uwsgis_workers(
    survivors, tmp_path, option
):
    (tmp_path / "preloaded.py").write_text(f"""
import kvclient, os, threading
from django.conf import settings
from django.core.cache import cache
URL = "kvnode://{survivors.seeds}?timeout=60"
db = kvclient.Client({survivors.seeds!r}, timeout=60)
def lock():
    with db.lock("preloading"):
        pass
    db.lock("preloading").acquire().release()
settings.configure(CACHES=dict(default=dict(BACKEND="kvclient.django.KvnodeCache", LOCATION=URL)))
for call in (
    db.ping,
    lambda: db.get("k"),
    lambda: db.put_many(dict(a=b"1", b=bytes(1_000_000))),
    lambda: db.get_many(["a", "b"]),
    lambda: next(iter(db.keys())),
    lambda: db.hash("preloaded").incr("n"),
    lock,
    lambda: db.get_or_set(f"computed{{os.getpid()}}", lambda: b"1", ttl=60),
    lambda: cache.get("k"),
    lambda: cache.get_or_set("preloaded", lambda: 1),
    db.close,
):
    call()
    print("threads:", threading.active_count(), flush=True)
os._exit(0)
""")
    arguments = f"--module preloaded --http-socket 127.0.0.1:0 --processes 2 --need-app {option}"
    ended = subprocess.run(
        [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", *arguments.split()],
        cwd=tmp_path,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    output = ended.stdout + ended.stderr
    assert re.findall(r"threads: (\d+)", output) == ["1"] * 11, output


_HOOKS = "py-call-uwsgi-fork-hooks"
_AFTER_FORK = "py-call-osafterfork = true"
_BEFORE_3_13 = pytest.mark.skipif(
    sys.version_info >= (3, 13), reason="runs only before 3.13: the option crashes uWSGI"
)
_HOLDER = """
import kvclient, os, sys, uwsgi
from kvclient._api import lease
lease.RENEW_AFTER = 0.05 / 3600  # The lock is renewed often, and yet cannot expire.
db = kvclient.Client({seeds!r}, timeout=60)
held = db.lock({key!r}, ttl=3600).acquire()
def report():
    # Without Python's hooks, a child still lists the threads that its parent had at the fork.
    if os.getpid() != loader:
        os.write(2, b"forked with %d threads\\n" % len(sys._current_frames()))
loader, uwsgi.post_fork_hook = os.getpid(), report
def application(environ, start_response):
    start_response("200 OK", [])
    return []
"""


@contextmanager
def _uwsgi(folder, source, *options):
    """Run uWSGI with these lines of an ini file, and provide a function that reads its log."""
    if find_spec("pyuwsgi") is None:
        pytest.skip("runs only on Linux on x86-64, with pyuwsgi")
    (folder / "preloaded.py").write_text(source)
    lines = ["[uwsgi]", "module = preloaded", "http-socket = 127.0.0.1:0", "need-app = true"]
    (folder / "uwsgi.ini").write_text("\n".join([*lines, *options, ""]))
    command = [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--ini", "uwsgi.ini"]
    with (folder / "log").open("w") as log:
        server = subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | {"PYTHONMALLOC": "debug"},  # Using a freed thread state then crashes.
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
        )

    def read_log():
        text = (folder / "log").read_text()
        assert server.poll() is None, text
        return text

    try:
        yield read_log
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@pytest.mark.parametrize(
    ("options", "forks"),
    [
        ([], 0),
        (["processes = 3"], 2),
        (["master = true"], 1),
        pytest.param(["master = true", f"{_HOOKS} = false"], 1, marks=pytest.mark.long),
        pytest.param(
            ["master = true", f"{_HOOKS} = true", f"{_HOOKS} = Off"], 1, marks=pytest.mark.long
        ),
        (["master = true", f"{_HOOKS} = true"], 1),
        pytest.param(["master = false", "processes = 2"], 1, marks=pytest.mark.long),
        pytest.param([_AFTER_FORK], 0, marks=_BEFORE_3_13),
        pytest.param([_AFTER_FORK, "processes = 2"], 1, marks=_BEFORE_3_13),
    ],
    ids=str,
)
def test_a_lock_from_uwsgis_import_is_renewed_and_no_thread_runs_during_a_fork(
    survivors, tmp_path, options, forks
):
    key = os.urandom(8).hex()
    source = _HOLDER.format(seeds=survivors.seeds, key=key)
    with (
        _uwsgi(tmp_path, source, *options) as read_log,
        kvclient.Client(survivors.seeds, timeout=60) as db,
    ):
        pid = until(lambda: re.search(r"worker 1 .*pid: (\d+)", read_log()), what="the start")[1]
        until(lambda: read_log().count("forked with") == forks, what="the forks")
        if "master = true" in options:
            os.kill(int(pid), signal.SIGKILL)
            until(lambda: read_log().count("forked with") > forks, what="the respawn")
        assert {*re.findall(r"forked with (\d+)", read_log())} <= {"1"}
        version = db.get_latest(key).version
        until(lambda: db.get_latest(key).version > version, what="a renewal")
        assert "Traceback" not in read_log()


def test_without_ctypes_a_lock_that_would_hang_uwsgis_workers_is_refused(survivors, tmp_path):
    source = f"""
import kvclient, sys
sys.modules["ctypes"] = None
db = kvclient.Client({survivors.seeds!r}, timeout=60)
try:
    db.lock("refused").acquire()
except RuntimeError as error:
    print(error, "taken:", db.get_latest("refused"), flush=True)
application = print
"""
    with _uwsgi(tmp_path, source, "master = true") as read_log:
        until(lambda: "spawned uWSGI worker 1" in read_log(), what="the start")
        assert "--lazy-apps taken: None" in read_log()
