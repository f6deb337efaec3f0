"""What happens to calls in flight when a client is closed or interrupted, or its program exits."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvclient
from kvclient._transport import loop_thread
from kvclient._transport.loop_thread import LoopThread
from kvclient.bounds import Bounds
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import (
    FakeCluster,
    Hold,
    Refuse,
)
from tests.support.scale import soak_bound

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


def test_a_closed_client_raises_and_closing_again_is_harmless(cluster: FakeCluster) -> None:
    client = kvclient.Client(cluster.seeds)
    client.close()
    client.close()
    for call in (lambda: client.get("k"), lambda: client.get_many(["k"]), client.status):
        with pytest.raises(RuntimeError, match="closed"):
            call()
    assert loop_thread._process.thread is None


@pytest.mark.parametrize(
    "use",
    [
        lambda db: db.get("k"),
        lambda db: db.get_record("k"),
        lambda db: "k" in db,
        lambda db: db.put("k", b"v"),
        lambda db: db.put("k", bytes(100_000)),
        lambda db: db.get_many(["k", "l"]),
    ],
    ids=["get", "record", "in", "put", "large put", "batch"],
)
def test_a_failed_call_does_not_keep_a_discarded_client_alive(
    cluster: FakeCluster, use: Callable[[kvclient.Client], object]
) -> None:
    cluster.script(lambda row: Refuse(pb.INVALID_REQUEST))

    def lose() -> str:
        client = kvclient.Client(cluster.seeds)
        try:
            use(client)
        except kvclient.KVError as error:
            return str(error)
        return ""

    assert "refused by the script" in lose()
    assert loop_thread._process.thread is None


def test_a_call_in_flight_fails_when_another_thread_closes_the_client(cluster: FakeCluster) -> None:
    cluster.script(lambda row: Hold())
    client = kvclient.Client(cluster.seeds)
    errors: list[BaseException] = []

    def put() -> None:
        try:
            client.put("k", b"v", timeout=60)
        except kvclient.KVError as error:
            errors.append(error)

    thread = threading.Thread(target=put)
    thread.start()
    cluster.wait_for(lambda: cluster.received)
    client.close()
    thread.join(10)
    assert isinstance(errors[0], kvclient.Uncertain)


def test_a_batch_in_flight_fails_when_another_thread_closes_the_client(
    cluster: FakeCluster,
) -> None:
    cluster.script(lambda row: Hold())
    client = kvclient.Client(cluster.seeds, bounds=Bounds(batch_in_flight=10))
    with ThreadPoolExecutor() as threads:
        getting = threads.submit(client.get_many, [f"k{number}" for number in range(50)])
        cluster.wait_for(lambda: len(cluster.received) == 10)
        client.close()
        with pytest.raises(kvclient.PartialFailure, match=r"50 of 50 keys.*closed"):
            getting.result(60)


def test_the_unsent_keys_of_a_batch_fail_when_the_client_is_closed(
    cluster: FakeCluster,
) -> None:
    cluster.script(lambda row: Hold())
    client = kvclient.Client(cluster.seeds, bounds=Bounds(batch_in_flight=10))

    def keys() -> Iterator[str]:
        yield from (f"k{number}" for number in range(15))
        cluster.wait_for(lambda: len(cluster.received) == 10)
        client.close()
        yield from (f"k{number}" for number in range(15, 50))

    with pytest.raises(kvclient.PartialFailure, match=r"50 of 50 keys.*closed"):
        client.get_many(keys())


def test_a_call_that_races_with_close_reports_that_the_client_is_closed(
    cluster: FakeCluster,
) -> None:
    client, other = kvclient.Client(cluster.seeds), kvclient.Client(cluster.seeds)
    client._connection.require_open = lambda: None  # type: ignore[method-assign]  # already checked
    client.close()
    with pytest.raises(kvclient.Unavailable, match="the client was closed"):
        client.put("k", b"v")
    other.close()
    for call in (lambda: client.get("k"), lambda: client.get_many(["k"])):
        with pytest.raises(RuntimeError, match="closed"):
            call()


def test_wait_converged_fails_when_another_thread_closes_the_client(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.convergence = [pb.Convergence(node=node.id, epoch=9)]
    client = kvclient.Client(cluster.seeds)
    is_waiting = threading.Event()
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.wait_converged, 60, watch=lambda _: is_waiting.set())
        assert is_waiting.wait(10)
        client.close()
        with pytest.raises(RuntimeError, match="closed"):
            waiting.result(10)


def test_a_call_interrupted_while_being_submitted_is_abandoned(
    db: kvclient.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    posted: list[object] = []

    def post(action: object) -> None:
        posted.append(action)
        if len(posted) == 1:
            raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(db._connection.thread, "post", post)
        with pytest.raises(KeyboardInterrupt):
            db.get("k")
    assert len(posted) == 2
    assert db.get("k") is None


class Notes:
    """Uses the client in its finaliser, which can run in any thread."""

    def __init__(self, seeds: str, db: kvclient.Client, errors: list[str]) -> None:
        self.seeds, self.db, self.errors = seeds, db, errors

    def __del__(self) -> None:
        db = self.db
        uses: tuple[Callable[[], object], ...] = (
            lambda: db.put("k", b"v"),
            lambda: db.get_many(["k"]),
            db.status,
            lambda: kvclient.Client(self.seeds),
        )
        for use in uses:
            try:
                use()
            except RuntimeError as error:
                self.errors.append(str(error))


def test_a_call_from_the_clients_own_thread_raises_instead_of_deadlocking(
    cluster: FakeCluster,
) -> None:
    db, errors, is_over = kvclient.Client(cluster.seeds), list[str](), threading.Event()
    notes = [Notes(cluster.seeds, db, errors)]
    # Garbage collection can run a finaliser in this thread.
    db._connection.thread.post(notes.clear)
    db._connection.thread.post(is_over.set)
    assert is_over.wait(10)
    assert errors == [loop_thread.INSIDE] * 4
    db.put("k", b"v")
    db.close()
    assert loop_thread._process.thread is None


PROGRAM = """
import os, sys
import kvclient
db = kvclient.Client({seeds!r})
db["k"] = b"v"
"""

FORK = """
import warnings
# Since 3.12, Python itself warns about every fork of a process that has threads.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
held = db.session.export()
other = db.start_session()
ended = kvclient.Client({seeds!r})
ended.close()
child = os.fork()
if child == 0:
    assert db["k"] == b"v"
    db["k"] = b"child's"
    other.put("l", b"child's")
    try:
        ended.get("k")
    except RuntimeError as error:
        assert "closed" in str(error)
    else:
        os._exit(3)
    grandchild = os.fork()
    if grandchild == 0:
        assert db["k"] == b"child's"
        db.close()
        os._exit(0)
    _, status = os.waitpid(grandchild, 0)
    assert status == 0
    assert db["k"] == b"child's"
    sys.exit()
_, status = os.waitpid(child, 0)
assert os.waitstatus_to_exitcode(status) == 0, status
assert db["k"] == b"child's"
assert db.metrics.reroutes == 0
db.close()
print("parent goes on")
"""

LAST = """
import atexit
state = {{}}
def save():
    state["db"].put("last", b"word")
    print(state["db"].get("last"), state["other"].get("last"))
    if {closes}:
        state["db"].close()
atexit.register(save)

import kvclient
state["db"] = kvclient.Client({seeds!r})
state["other"] = kvclient.Client({seeds!r})
"""

DELETED = """
import sys
import kvclient
sys.db = kvclient.Client({seeds!r})
class Notes:
    def __del__(self, db=sys.db):
        try:
            db.put("k", b"v")
        except RuntimeError as error:
            print("too late:", "atexit" in str(error))
notes = Notes()
notes.me = notes
"""


def run_program(program: str) -> tuple[int, str, str]:
    """Return a program's exit status, output and warnings, except those about slow callbacks."""
    ended = subprocess.run(
        [sys.executable, "-X", "dev", "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
        cwd=ROOT,
        env={"PYTHONPATH": ":".join(sys.path)},
        check=False,
    )
    lines = ended.stderr.splitlines(keepends=True)
    complaints = [line for line in lines if not re.fullmatch(r"Executing <.* seconds\n", line)]
    return ended.returncode, ended.stdout, "".join(complaints)


@pytest.mark.parametrize(
    ("body", "output"),
    [(FORK, "parent goes on\n"), ("print('left open')", "left open\n"), ("del db", "")],
    ids=["fork", "left-open", "lost"],
)
def test_a_program_exits_without_warnings(cluster: FakeCluster, body: str, output: str) -> None:
    assert run_program((PROGRAM + body).format(seeds=cluster.seeds)) == (0, output, "")


@pytest.mark.parametrize("closes", [True, False])
def test_an_atexit_handler_can_use_the_client(cluster: FakeCluster, closes: bool) -> None:
    """The handler has to resolve host names and connect to nodes that were not used before."""
    seeds = cluster.seeds.replace("127.0.0.1", "localhost")
    program = LAST.format(seeds=seeds, closes=closes)
    assert run_program(program) == (0, "b'word' b'word'\n", "")


def test_a_call_during_interpreter_shutdown_raises_instead_of_hanging(cluster: FakeCluster) -> None:
    began = time.monotonic()
    assert run_program(DELETED.format(seeds=cluster.seeds)) == (0, "too late: True\n", "")
    a_timeout_s = kvclient._calls.keyspace_view.DEFAULT_TIMEOUT_S + loop_thread.GRACE_S
    soak_bound("seconds until the program ends", time.monotonic() - began, at_most=a_timeout_s)


CONNECTING = """
import kvclient
try:
    kvclient.Client("{}:{}", timeout=60)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_an_interrupt_while_connecting_to_an_unresponsive_host_exits_cleanly() -> None:
    with socket.create_server(("127.0.0.1", 0)) as host:
        host.settimeout(30)
        with subprocess.Popen(
            [sys.executable, "-c", CONNECTING.format(*host.getsockname())],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env={"PYTHONPATH": ":".join(sys.path)},
        ) as program:
            asking, _ = host.accept()
            program.send_signal(signal.SIGINT)
            assert program.communicate(timeout=30) == ("interrupted\n", "")
            asking.close()


def test_post_succeeds_if_the_loop_ran_the_action_and_ended_before_post_returned() -> None:
    thread, ran = LoopThread(), []
    writer = thread._wake_writer

    class Preempted:
        """Suspends the caller after the wake-up, until the loop has run the action and ended."""

        def send(self, data: bytes) -> None:
            thread._wake_writer = writer
            writer.send(data)
            thread.stop()

    thread._wake_writer = Preempted()
    thread.post(lambda: ran.append(1))
    assert ran == [1]
    with pytest.raises(RuntimeError, match="closed"):
        thread.post(lambda: ran.append(2))


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda db: db.get("k", timeout=0.01), kvclient.Timeout),
        (lambda db: db.get_many(["k"], timeout=0.01), kvclient.Timeout),
        (lambda db: db.put("k", b"v", timeout=0.01), kvclient.Uncertain),
        (lambda db: db.put_many({"k": b"v"}, timeout=0.01), kvclient.Uncertain),
        (lambda db: db.status(timeout=0.01), kvclient.KVError),
    ],
    ids=["get", "get_many", "put", "put_many", "status"],
)
def test_a_call_times_out_while_the_clients_thread_is_blocked(db, monkeypatch, use, error):
    may_continue = threading.Event()
    db._connection.thread.post(lambda: may_continue.wait(60))
    with monkeypatch.context() as patched, pytest.raises(error, match="thread is not responding"):
        patched.setattr(loop_thread, "GRACE_S", 0.01)
        use(db)
    may_continue.set()
    assert db.get("k") is None


WITHOUT_HOOKS = """
import os, warnings
warnings.simplefilter("ignore", DeprecationWarning)
os.register_at_fork = lambda **hooks: None
import kvclient
db = kvclient.Client("{seeds}", timeout=30)
db.put("k", b"v")
for first in (
    "assert db.get('k') == b'v'",
    "db.put_many(dict(child=b'w'))",
    "db.status()",
    "kvclient.Client('{seeds}', session=False, timeout=30).get('k')",
    "db.close()",
    "del db",
):
    if not os.fork():
        exec(first)
        os._exit(0)
    assert os.wait()[1] == 0, first
print(db.get("child"))
"""


def test_a_client_survives_a_fork_that_runs_no_hooks(cluster: FakeCluster) -> None:
    assert run_program(WITHOUT_HOOKS.format(seeds=cluster.seeds)) == (0, "b'w'\n", "")
