"""The conditional forms of `put`, `delete` and `get`, and `next`, with a scripted client."""

from __future__ import annotations

import json

import pytest

import kvclient
from kvclient.errors import denied_in_doubt
from kvnode.cli.cluster import target
from tests.support.fakes.client import SEEDS, FakeClient

VERSION = 117_855_309_004_800_001
NO_CONDITION = {"present": False, "version": None, "equals": None, "exclusive": False, "timeout": 5}


class Scripted(FakeClient):
    """Answers every conditional call with `result`, which may be an error."""

    result = VERSION
    call = None

    def answer(self, *arguments, **options):
        self.call = arguments, options
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    put_if = delete_if = get_latest = next_number = answer


@pytest.fixture
def client(monkeypatch):
    made = Scripted()
    monkeypatch.setattr(kvclient, "Client", made)
    monkeypatch.setattr(target, "any_reachable", lambda *_, **__: True)
    return made


@pytest.mark.parametrize(
    ("words", "options"),
    [
        (["--if-present"], {"present": True}),
        (["--if-version", str(VERSION)], {"version": VERSION}),
        (["--if-value", "old", "--exclusive"], {"equals": b"old", "exclusive": True}),
        (["--if-value", ""], {"equals": b""}),
        (["--if-value", "@old", "--raw"], {"equals": b"@old"}),
    ],
)
def test_conditions_reach_the_client_and_a_pipe_gets_the_version(run, client, words, options):
    assert run("delete", "k", *words, *SEEDS) == (0, f"{VERSION}\n", "")
    assert client.call == ((b"k",), NO_CONDITION | options)
    assert run("put", "k", "v", "--ttl", "9", *words, *SEEDS) == (0, f"{VERSION}\n", "")
    assert client.call == ((b"k", b"v"), NO_CONDITION | options | {"absent": False, "ttl": 9})


def test_expected_value_is_read_from_a_file(run, client, tmp_path):
    (tmp_path / "old").write_bytes(b"\0\xff")
    assert run("delete", "k", "--if-value", f"@{tmp_path / 'old'}", *SEEDS)[0] == 0
    assert client.call[1]["equals"] == b"\0\xff"


def test_terminal_gets_the_version_in_words(run, client, on_terminal):
    shown = on_terminal()
    run("put", "k", "v", "--if-absent", *SEEDS)
    run("delete", "k", "--if-present", *SEEDS)
    client.result = kvclient.Latest(b"v", VERSION, 0)
    assert run("get", "k", "--latest", *SEEDS) == (0, "", f"version {VERSION}\n")
    assert shown() == f"stored 1 B as version {VERSION}\ndeleted as version {VERSION}\nv\n"


@pytest.mark.parametrize(
    ("result", "status", "printed"),
    [
        (VERSION, 0, {"outcome": "ok", "version": str(VERSION)}),
        (
            kvclient.ConditionFailed("no", version=VERSION, value=b"x"),
            3,
            {"outcome": "condition failed", "version": str(VERSION), "value": "x"},
        ),
        (
            kvclient.ConditionFailed("no", version=VERSION),
            3,
            {"outcome": "condition failed", "version": str(VERSION)},
        ),
        (kvclient.ConditionFailed("no"), 3, {"outcome": "condition failed", "version": None}),
        (kvclient.Uncertain("late"), 4, {"outcome": "uncertain"}),
        (denied_in_doubt("denied", ()), 4, {"outcome": "uncertain"}),
        (kvclient.Unavailable("down"), 1, None),
        (kvclient.InvalidRequest("a counter"), 2, None),
    ],
)
@pytest.mark.parametrize("command", [("put", "k", "v"), ("delete", "k")])
def test_each_outcome_has_its_status_and_json(run, client, command, result, status, printed):
    client.result = result
    got, out, error = run(*command, "--if-present", "--json", *SEEDS)
    assert (got, json.loads(out or "null")) == (status, printed)
    if status:
        assert str(result) in error
        assert run(*command, "--if-present", *SEEDS) == (status, "", error)


def test_uncertain_plain_put_still_exits_with_1(run, client):
    client.put, client.result = client.answer, kvclient.Uncertain("late")
    assert run("put", "k", "v", *SEEDS) == (1, "", "kvnode: late\n")


def test_get_latest_prints_the_value_and_on_request_the_version(run, client):
    client.result = kvclient.Latest(b"a\nb", VERSION, 0)
    assert run("get", "k", "--latest", *SEEDS) == (0, "a\nb", "")
    assert run("get", "k", "--latest", "--with-version", *SEEDS) == (0, f"{VERSION}\na\nb", "")
    client.result = kvclient.Latest(b"\xff", VERSION, 1_800_000_000_000)
    assert json.loads(run("get", "k", "--latest", "--json", *SEEDS)[1]) == {
        "version": str(VERSION),
        "value_base64": "/w==",
        "expires_ms": 1_800_000_000_000,
    }
    client.result = None
    assert run("get", "k", "--latest", "--json", *SEEDS) == (3, "", "kvnode: key 'k' not found\n")
    client.result = kvclient.Unavailable("no majority")
    assert run("get", "k", "--latest", *SEEDS) == (1, "", "kvnode: no majority\n")


def test_next_prints_the_number_or_exits_with_4_if_uncertain(run, client):
    client.result = 7
    assert run("next", "k", *SEEDS) == (0, "7\n", "")
    client.result = kvclient.Uncertain("late")
    assert run("next", "k", *SEEDS)[:2] == (4, "")
    client.result = kvclient.Unavailable("down")
    assert run("next", "k", *SEEDS) == (1, "", "kvnode: down\n")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("put k v --if-absent --if-value x", "not both --if-absent and --if-value"),
        ("delete k --if-present --if-version 1", "not both --if-present and --if-version"),
        ("put k v --if-absent --w 1", "--w cannot be used with --if-absent"),
        ("put k v --exclusive", "--exclusive needs a condition"),
        ("delete k --json", "--json needs a condition"),
        ("put k - --if-value -", "cannot both be read from standard input"),
        ("put k v --if-version 0", "--if-absent"),
        ("put k v --if-version=", "expected a version"),
        ("put k v --if-version 1.2e17", "expected a version"),
        (f"put k v --if-version {1 << 64}", "expected a version"),
        ("delete k --if-absent", "would never delete anything"),
        ("delete k --raw", "--raw needs --if-value"),
        ("get k --json", "--json needs --latest"),
        ("get k --with-version", "--with-version needs --latest"),
        ("get k --latest --r 1", "--r cannot be used with --latest"),
        ("get k --latest --explain", "--explain cannot be used with --latest"),
        ("get k --latest --json --with-version", "either --with-version or --json"),
    ],
)
def test_senseless_options_are_refused_before_connecting(run, client, line, message):
    status, out, error = run(*line.split(), *SEEDS)
    assert (status, out, client.asked) == (2, "", [])
    assert message in error
