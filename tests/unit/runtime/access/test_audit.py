"""The audit log records administrative requests, without their secrets."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import pytest

from kvnode.lifecycle.logs import begin_logging
from kvnode.runtime.access.audit import note
from kvnode.runtime.access.principals import CALLER, Principal
from kvproto import kv_pb2
from tests.support.examples import examples


@pytest.fixture
def logged(tmp_path, monkeypatch):
    """Give a function that logs a request and returns its one line in audit.log."""
    root, audit = logging.getLogger(), logging.getLogger("kvnode.audit")
    levels = {each: each.level for each in map(logging.getLogger, ("", "grpc", "asyncio"))}
    for logger in (root, audit):
        monkeypatch.setattr(logger, "handlers", [])
    begin_logging(tmp_path, bytes_max=1 << 20)
    handlers = [*root.handlers, *audit.handlers]

    def line(request, outcome="made, epoch 7") -> str:
        here = CALLER.set(Principal("root", address="10.0.0.9"))
        try:
            note("change", outcome, request)
        finally:
            CALLER.reset(here)
        (only,) = (tmp_path / "audit.log").read_text("utf-8").splitlines()
        return only

    yield line
    for handler in handlers:
        handler.close()
    for logger, level in levels.items():
        logger.setLevel(level)


def test_an_entry_is_json_with_the_caller_and_the_request_but_no_password(logged, tmp_path):
    request = kv_pb2.ChangeTopologyRequest(id=b"\x01\xff")
    request.changes.add(create_user=kv_pb2.UserSettings(name="ada", password="secret"))
    request.changes.add(alter_user=kv_pb2.UserSettings(name="bob", password=""))
    request.changes.add(transfers=kv_pb2.TRANSFERS_PAUSE)
    entry = json.loads(logged(request))
    assert entry.pop("time").endswith("Z")
    assert entry == {
        "action": "change",
        "user": "root",
        "address": "10.0.0.9",
        "outcome": "made, epoch 7",
        "request": {
            "id": "01ff",
            "changes": [
                {"create_user": {"name": "ada", "password": "***"}},
                {"alter_user": {"name": "bob", "password": ""}},
                {"transfers": "TRANSFERS_PAUSE"},
            ],
        },
    }
    assert "secret" not in (tmp_path / "node.log").read_text()
    assert request.changes[0].create_user.password == "secret"


def test_the_entry_in_the_manual_has_the_format_of_a_real_one(logged):
    page = (Path(__file__).resolve().parents[4] / "docs/operate/security.md").read_text("utf-8")
    (shown,) = (json.loads(each.text) for each in examples(page) if each.language == "json")
    request = kv_pb2.ChangeTopologyRequest(id=b"\x5f\x0c", cluster_id=b"\x9e\x41")
    right = kv_pb2.Right(role="write", keyspace="carts", prefix=b"cart:")
    user = kv_pb2.UserSettings(name="shop", password="secret", rights=[right], judges=True)
    request.changes.add(create_user=user)
    entry = json.loads(logged(request))
    assert list(entry) == list(shown)
    assert json.dumps(entry["request"]) == json.dumps(shown["request"]).replace("\\u2026", "")


def test_a_password_hash_is_hidden(logged):
    assert "argon2" not in logged(kv_pb2.Users(users=[kv_pb2.User(password="$argon2id$v=19$x")]))


def test_a_prefix_is_text_unless_it_is_not_utf_8(logged):
    rights = [kv_pb2.Right(prefix="größe:日本".encode()), kv_pb2.Right(prefix=b"\xff\x00")]
    line = logged(kv_pb2.UserSettings(rights=rights))
    assert '[{"prefix": "größe:日本"}, {"prefix": {"hex": "ff00"}}]' in line


def test_a_callers_text_cannot_break_the_line(logged):
    text = 'x"}\n{"user": "admin"}\r\x1b[2J\x85\u2028\u202e\u2066%s'
    line = logged(kv_pb2.Change(drop_keyspace=text), outcome=text)
    assert line.isprintable()
    entry = json.loads(line)
    assert (entry["outcome"], entry["request"]) == (text, {"drop_keyspace": text})


def test_valid_text_is_logged_as_it_is(logged):
    assert "山田\u3000太郎" in logged(kv_pb2.Change(drop_keyspace="山田\u3000太郎"))


@pytest.mark.parametrize(
    "changes", [[kv_pb2.Change(drop_keyspace="k" * 100_000)], [kv_pb2.Change()] * 50_000]
)
def test_a_huge_request_is_truncated_and_stays_json(logged, changes):
    line = logged(kv_pb2.ChangeTopologyRequest(changes=changes))
    assert len(line) < 20_000
    assert json.loads(line)["truncated"] is True
