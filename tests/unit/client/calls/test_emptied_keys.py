"""An operation that meets a typed key is repeated if a command finds that key empty."""

import pytest

import kvclient
from kvclient._calls.connection_base import ConnectionBase
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import Refuse


@pytest.fixture
def types(cluster, monkeypatch):
    """Provide the typed keys, each with the reply to the command that looks for its members."""
    found = {b"empty": 0, b"full": kvclient.WrongType("a set"), b"far": kvclient.Timeout("late")}
    refusal = Refuse(pb.INVALID_REQUEST, reason="wrong_type")
    for node in cluster.nodes:
        node.script = lambda row: refusal if row.key in found else None

    def run_pipeline(_, pipeline, timeout):
        return [found[key] or found.pop(key) for key in pipeline.keys]

    monkeypatch.setattr(ConnectionBase, "run_pipeline", run_pipeline)
    return found


@pytest.mark.parametrize("timeout", [None, 10])
def test_a_get_finds_an_emptied_key_absent(types, db, timeout):
    assert db.get("empty", timeout=timeout) is None
    assert b"empty" not in types


def test_each_key_of_a_batch_gets_its_own_result(types, db):
    db.put("plain", b"v")
    with pytest.raises(kvclient.PartialFailure) as failure:
        db.get_many(["empty", "plain", "full", "far"])
    errors = failure.value.errors
    assert {key: type(error) for key, error in errors.items()} == {
        "full": kvclient.WrongType,
        "far": kvclient.Unavailable,
    }


def test_an_update_finds_an_emptied_key_absent(types, db):
    assert db.update("empty", lambda old: old or b"new", merge=max) == b"new"


def test_an_increment_is_not_applied_if_its_key_cannot_be_examined(types, db):
    with pytest.raises(kvclient.Unavailable) as raised:
        db.incr("far")
    assert raised.value.outcome == "not applied"
