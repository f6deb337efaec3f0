"""Conversion of users and their permissions to and from protobuf messages."""

from __future__ import annotations

import pytest

import kvclient
from kvclient import Right
from kvclient._admin.users import _user, user_settings
from kvproto import kv_pb2 as pb


def test_a_right_is_a_role_name_or_is_limited_to_a_keyspace_and_prefix():
    message = user_settings("ada", "secret", ["read", Right("write", "carts", "cart:")])
    assert (message.name, message.password, message.judges) == ("ada", "secret", True)
    assert [(one.role, one.keyspace, one.prefix) for one in message.rights] == [
        ("read", "", b""),
        ("write", "carts", b"cart:"),
    ]


def test_an_omitted_password_or_list_of_rights_is_not_sent():
    message = user_settings("ada", None, None)
    assert not message.HasField("password")
    assert not message.judges
    assert user_settings("ada", "", []).HasField("password")


def test_invalid_roles_rights_and_names_are_rejected():
    with pytest.raises(kvclient.InvalidRequest, match="read, write or admin"):
        user_settings("ada", None, ["own"])
    with pytest.raises(TypeError, match="must be a Right"):
        user_settings("ada", None, [7])
    with pytest.raises(TypeError, match="must be a str"):
        user_settings(b"ada", None, [])


def test_a_user_message_is_converted_to_a_user():
    message = pb.User(name="ada", has_password=True, rights=[pb.Right(role="read", prefix=b"x")])
    assert _user(message) == kvclient.User("ada", (Right("read", None, b"x"),), has_password=True)
