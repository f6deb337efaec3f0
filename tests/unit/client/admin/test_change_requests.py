"""Validation and normalisation of the requests that create, alter and drop keyspaces."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient import errors
from kvclient._admin import change_requests
from kvproto import kv_pb2 as pb

UNNAMED: dict[str, Any] = dict.fromkeys(
    ("n", "r", "w", "sloppy", "resolve", "ttl", "durability"), None
)


def settings(name: Any = "carts", **named: Any) -> pb.KeyspaceSettings:
    return change_requests.keyspace_settings(name, **UNNAMED | named)


def test_omitted_settings_are_not_sent() -> None:
    assert settings() == pb.KeyspaceSettings(name="carts")
    assert settings(sloppy=False, ttl=0) == pb.KeyspaceSettings(
        name="carts", sloppy=False, ttl_ms=0
    )


@pytest.mark.parametrize(
    ("given", "clean"),
    [
        ({"resolve": " Siblings "}, {"resolve": "siblings"}),
        ({"durability": "FSYNC"}, {"durability": "fsync"}),
        ({"ttl": 3600.0}, {"ttl": 3600}),
    ],
)
def test_case_whitespace_and_number_type_are_normalised(
    given: dict[str, Any], clean: dict[str, Any]
) -> None:
    assert settings(**given) == settings(**clean)


@pytest.mark.parametrize(
    "named",
    [
        {"n": "3"}, {"r": 2.0}, {"w": True}, {"sloppy": "no"}, {"sloppy": 0}, {"resolve": 1},
        {"ttl": "1h"}, {"ttl": True}, {"durability": b"fsync"}, {"name": b"carts"}, {"name": None},
    ],
)  # fmt: skip
def test_a_wrong_type_is_a_type_error(named: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="must be"):
        settings(**named)


@pytest.mark.parametrize(
    ("named", "words"),
    [
        ({"n": 0}, "n must be 1 to the number of nodes, got 0"),
        ({"w": -1}, "w must be"),
        ({"r": 2**40}, "r must be"),
        ({"ttl": 1.5}, "whole seconds, or 0 for none, got 1.5"),
        ({"ttl": -1}, "whole seconds"),
        ({"ttl": float("nan")}, "got nan"),
        ({"ttl": float("inf")}, "got inf"),
        ({"name": ""}, "keyspace must be"),
    ],
)
def test_an_invalid_setting_is_rejected_with_its_valid_range(
    named: dict[str, Any], words: str
) -> None:
    with pytest.raises(errors.InvalidRequest, match=words):
        settings(**named)


def test_a_name_with_surrounding_whitespace_can_be_dropped_but_not_created() -> None:
    with pytest.raises(errors.InvalidRequest, match=r"' carts' begins or ends with whitespace"):
        change_requests.creation(settings(" carts"))
    assert (
        change_requests.removal(" carts").drop_keyspace == " carts"
    )  # cluster.toml may have defined such a keyspace.


def test_altering_a_keyspace_without_settings_is_rejected() -> None:
    with pytest.raises(errors.InvalidRequest, match="specify at least one setting"):
        change_requests.alteration(settings())
    assert change_requests.alteration(settings(ttl=0))[0].alter_keyspace.HasField("ttl_ms")


def test_a_creation_does_not_send_the_default_isolation() -> None:
    changes = change_requests.creation(settings(), isolate_commands=True)
    assert changes == [pb.Change(create_keyspace=settings())]


@pytest.mark.parametrize("value", [0, 1, "false"])
def test_isolate_commands_must_be_a_bool(value: Any) -> None:
    for build in (change_requests.creation, change_requests.alteration):
        with pytest.raises(TypeError, match="isolate_commands must be True or False"):
            build(settings(), isolate_commands=value)
