"""Tests of parsing node addresses."""

from __future__ import annotations

import re

import pytest

from kvproto.text.address import read_address


@pytest.mark.parametrize(
    "address", ["127.0.0.1:7001", "localhost:1", "[::1]:7001", "a.b-c:65535", "[fe80::1%eth0]:1"]
)
def test_an_address_is_a_host_and_a_port(address: str) -> None:
    assert read_address(address) == address


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (" 127.0.0.1:7001\t", "127.0.0.1:7001"),
        ("tcp://127.0.0.1:7001", "127.0.0.1:7001"),
        ("HTTP://[::1]:7001/", "[::1]:7001"),
        ("grpc://LocalHost:07001", "LocalHost:7001"),
    ],
)
def test_whitespace_and_url_schemes_are_accepted(written: str, meant: str) -> None:
    assert read_address(written) == meant


@pytest.mark.parametrize(
    ("address", "fault"),
    [
        ("::1:7001", 'an IPv6 address is written in brackets: "[::1]:7001"'),
        ("2001:db8::1:7002", 'an IPv6 address is written in brackets: "[2001:db8::1]:7002"'),
        ("fe80::1", 'an IPv6 address is written in brackets: "[fe80::1]:7001"'),
        ("a:b:c", 'write it as host:port, an IPv6 host in brackets: "[::1]:7001"'),
        ("[cat]:7001", '"cat" in the brackets is not an IPv6 address'),
        ("[::1]", 'write it as host:port, an IPv6 host in brackets: "[::1]:7001"'),
        ("", "write it as host:port"),
        ("localhost", "write it as host:port"),
        (":7001", "write it as host:port"),
        ("127.0.0.1 :7001", "write it as host:port"),
        ("*:7001", "write it as host:port"),
        ("a/b:7001", "write it as host:port"),
        ("http://localhost", "write it as host:port"),
        ("https://h:1", "the scheme https is not supported: write host:port"),
        ("host:", "the port must be a whole number from 1 to 64535"),
        ("host:0", "the port must be a whole number from 1 to 64535"),
        ("host:64536", "the port must be a whole number from 1 to 64535"),
        ("host:+1", "the port must be a whole number from 1 to 64535"),
        ("host:1_000", "the port must be a whole number from 1 to 64535"),
        ("host:" + "9" * 5000, "the port must be a whole number from 1 to 64535"),
        ("host:٣", "the port must be a whole number from 1 to 64535"),
    ],
)
def test_invalid_address_error_shows_the_correct_form(address: str, fault: str) -> None:
    with pytest.raises(ValueError, match=f"^{re.escape(fault)}$"):
        read_address(address, port_max=64_535)
