"""Tests of reserving ports for a test cluster."""

from __future__ import annotations

import socket

import pytest

from kvclient.testing import ports as module
from kvclient.testing.files import KitError
from kvclient.testing.ports import HTTP_PORT_OFFSET, Ports


def test_ports_can_be_listened_on_and_are_not_given_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Ports(5)
    low = min(first.numbers)
    monkeypatch.setattr(module, "_FIRST", low)
    monkeypatch.setattr(module, "_LAST", low + 1)
    try:
        for port in first.numbers:
            for one in (port, port + HTTP_PORT_OFFSET):
                socket.create_server(("127.0.0.1", one)).close()
        with pytest.raises(KitError, match="no free ports"):
            Ports(1)
    finally:
        first.close()


def test_ports_of_one_cluster_are_adjacent() -> None:
    ports = Ports(5)
    ports.close()
    assert ports.numbers == tuple(range(ports.numbers[0], ports.numbers[0] + 5))


def test_released_ports_can_be_reserved_again(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Ports(1)
    first.close()
    monkeypatch.setattr(module, "_FIRST", first.numbers[0])
    monkeypatch.setattr(module, "_LAST", first.numbers[0] + 1)
    second = Ports(1)
    assert second.numbers == first.numbers
    second.close()


@pytest.mark.parametrize("offset", [0, HTTP_PORT_OFFSET])
def test_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch, offset: int) -> None:
    probe = Ports(1)
    probe.close()
    monkeypatch.setattr(module, "_FIRST", probe.numbers[0])
    monkeypatch.setattr(module, "_LAST", probe.numbers[0] + 1)
    with (
        socket.create_server(("127.0.0.1", probe.numbers[0] + offset)),
        pytest.raises(KitError, match="no free ports"),
    ):
        Ports(1)
