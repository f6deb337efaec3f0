"""The CLI on keys that are written conditionally, against real nodes."""

from __future__ import annotations

import json
import math
import shlex
import subprocess
import sys

import pytest

import kvclient
from kvnode.cli.main import main
from tests.support.examples import blocks
from tests.support.processes.nodes import environment, wait_for_topology

pytestmark = pytest.mark.slow

TIMEOUT_S = 60


@pytest.fixture
def run(trio, capfd):
    """Run a command in this process, check its exit status, and return its output."""

    def call(*words, status=0):
        capfd.readouterr()
        actual = main([*map(str, words), "--seeds", trio.seeds])
        output = capfd.readouterr()
        assert actual == status, output
        return output.err if status and not output.out else output.out

    return call


@pytest.fixture
def db(trio):
    with kvclient.Client(trio.seeds, timeout=TIMEOUT_S) as client:
        yield client


@pytest.mark.long
def test_the_scripts_of_the_cli_guide(trio):
    command = shlex.join([sys.executable, "-m", "kvnode.cli.main"])
    flags = f"--seeds {trio.seeds} --timeout {TIMEOUT_S}"
    script = (
        f'kvnode() {{ {command} "$@" {flags}; }}\n' + blocks("use/cli.md")["Conditional writes"]
    )
    done = subprocess.run(
        ["sh", "-c", script], env=environment(), capture_output=True, text=True, check=False
    )
    failed, deleted, number, created, doubled, price = done.stdout.splitlines()
    assert (failed, number, price) == ("status 3", "1", "42")
    assert int(deleted) > 0
    assert int(created) < int(doubled)
    assert done.stderr.startswith("kvnode: condition failed: the key exists")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize("place", [(), ("--in", "room")], ids=["key", "entry"])
def test_conditions_on_keys_and_entries(run, place):
    key = ("seat", *place, "--timeout", TIMEOUT_S)
    assert "not found" in run("get", *key, "--latest", status=3)
    assert "does not exist" in run("put", "--if-present", *key, "ada", status=3)
    first = int(run("put", "--if-absent", "--ttl", 3_600, *key, "ada"))
    latest = json.loads(run("get", *key, "--latest", "--json"))
    assert (latest["version"], latest["value"]) == (str(first), "ada")
    assert latest["expires_ms"] is not None
    second = int(run("put", "--if-value", "ada", "--exclusive", *key, "bob"))
    failure = json.loads(run("delete", *key, "--if-version", first, "--json", status=3))
    assert (failure["outcome"], failure["version"]) == ("condition failed", str(second))
    assert "not an integer" in run("next", *key, status=2)
    assert first < second < int(run("delete", *key, "--if-version", second))
    assert int(run("next", *key)) < int(run("next", *key))


def filled(db, name):
    """Create a keyspace with every kind of conditionally written key, and let it converge."""
    db.create_keyspace(name, ttl=7_200)
    wait_for_topology(db)
    keys = db.keyspace(name)
    keys.put_if("name", b"ada", absent=True, ttl=math.inf)
    keys.put_if("brief", b"\xff", absent=True, ttl=3_600)
    keys.delete_if("gone", version=keys.put_if("gone", b"x", absent=True))
    keys.put_if("invoices", b"40", absent=True, ttl=math.inf)
    keys.next_number("invoices")
    keys.lock("lock", ttl=3_600, renew=False).acquire()
    assert keys.get_latest("never written") is None
    jobs = keys.collection("jobs")
    for key in ("1", "2"):
        jobs.put_if(key, b"job", absent=True)
    assert jobs.claim().key == b"1"
    db.wait_converged(TIMEOUT_S)
    return keys


def rows(keys):
    return sorted(keys.rows()), list(keys.collection("jobs").rows())


def test_restored_keys_keep_their_state_and_accept_conditional_calls(db, run, tmp_path):
    live = filled(db, "live")
    saved, name = rows(live), live.get_latest("name")
    number = int(live.get("invoices"))
    assert "saved 5 keys" in run("backup", tmp_path, "--keyspace", "live")
    newest = live.put_if("name", b"bob", version=name.version)
    live.next_number("invoices")
    before = rows(live)
    assert "nothing was restored" in run("restore", tmp_path, status=1)
    assert rows(live) == before

    run("restore", tmp_path, "--into", "restored")
    wait_for_topology(db)
    restored = db.keyspace("restored")
    assert rows(restored) == saved
    assert restored.get_latest("name") == name

    # That read has stored the value again, which must not keep a restore from resuming.
    assert "already complete" in run("restore", tmp_path, "--into", "restored")
    db.wait_converged(TIMEOUT_S)
    assert rows(restored) == saved
    assert restored.put_if("name", b"eve", version=name.version) > newest
    assert restored.put_if("gone", b"back", absent=True) > newest
    assert number < restored.next_number("invoices")
    with pytest.raises(kvclient.LockTimeout):
        restored.lock("lock", wait=0).acquire()
    assert [restored.collection("jobs").claim() for _ in range(2)] == [(b"2", b"job"), None]


def test_import_overwrites_conditional_keys_and_gives_them_new_versions(db, run, tmp_path):
    keys, file = filled(db, "exported"), tmp_path / "rows.jsonl"
    saved = rows(keys)
    run("export", "--keyspace", "exported", "--out", file)
    newest = keys.put_if("name", b"bob", present=True)
    keys.put_if("invoices", b"9000", present=True, exclusive=True)
    keys.collection("jobs").claim()

    run("import", file, "--keyspace", "exported")
    db.wait_converged(TIMEOUT_S)

    assert rows(keys) == saved
    assert keys.get_latest("name").version > newest
    assert 41 < keys.next_number("invoices") < 9_000


def test_inspecting_commands_show_conditional_keys_as_ordinary_ones(db, run, tmp_path):
    keys, flags = filled(db, "shown"), ("--keyspace", "shown")
    (tmp_path / "file").write_bytes(b"loaded")
    run("load", tmp_path, *flags)
    db.wait_converged(TIMEOUT_S)
    assert keys.get_latest("file").value == b"loaded"  # This read stores the value again.
    db.wait_converged(TIMEOUT_S)

    assert "0 differ, 0 missing" in run("verify", tmp_path, *flags)
    assert sorted(run("keys", *flags).split()) == ["brief", "file", "invoices", "lock", "name"]
    assert run("count", *flags) == "5\n"
    assert run("keys", "--in", "jobs", *flags) == "2\n"
    assert run("get", "name", "--explain", *flags).startswith("value       ada\n")
    assert "name" not in run("conflicts", *flags).partition("\n")[2]
    assert run("why-not-reaped", "name", *flags).count("it has a value") == 3
    assert "it has a value" not in run("why-not-reaped", "gone", *flags)
