"""Users as a caller names them, and as the wire has them."""

from __future__ import annotations

import pytest

import kvclient
from kvclient import Right
from kvclient._admin.users import _user, user_settings
from kvproto import kv_pb2 as pb


def test_rights_are_words_for_all_or_name_their_place():
    told = user_settings("ada", "secret", ["read", Right("write", "carts", "cart:")])
    assert (told.name, told.password, told.judges) == ("ada", "secret", True)
    assert [(one.role, one.keyspace, one.prefix) for one in told.rights] == [
        ("read", "", b""),
        ("write", "carts", b"cart:"),
    ]


def test_what_is_not_named_stays():
    told = user_settings("ada", None, None)
    assert not told.HasField("password")
    assert not told.judges
    assert user_settings("ada", "", []).HasField("password")


def test_what_is_no_right_is_refused():
    with pytest.raises(kvclient.InvalidRequest, match="read, write or admin"):
        user_settings("ada", None, ["own"])
    with pytest.raises(TypeError, match="must be a Right"):
        user_settings("ada", None, [7])
    with pytest.raises(TypeError, match="must be a str"):
        user_settings(b"ada", None, [])


def test_users_are_told_as_they_are_named():
    told = pb.User(name="ada", has_password=True, rights=[pb.Right(role="read", prefix=b"x")])
    assert _user(told) == kvclient.User("ada", (Right("read", None, b"x"),), has_password=True)
