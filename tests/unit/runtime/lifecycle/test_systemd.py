"""What systemd hears of a node."""

from __future__ import annotations

import socket
import threading

import pytest

from kvnode.runtime.admin.readiness import Readiness
from kvnode.runtime.lifecycle.systemd import start_notifier, words


@pytest.fixture
def readiness() -> Readiness:
    found = Readiness()
    found.begin("it rebuilds\nits store")
    return found


def test_a_node_that_starts_has_started_and_says_what_it_is_at(readiness: Readiness):
    assert words(readiness) == "READY=1\nWATCHDOG=1\nSTATUS=it rebuilds its store\n"
    readiness.open()
    assert words(readiness).endswith("STATUS=it takes requests\n")


def test_one_that_stands_still_gives_no_sign_of_life(readiness: Readiness):
    readiness.open()
    readiness.is_live = lambda: False
    assert "WATCHDOG" not in words(readiness)


def test_systemd_hears_it_again_and_again(readiness, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(10)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        over = start_notifier(readiness, every_s=0.01)
        assert systemd.recv(999).startswith(b"READY=1\n")
        readiness.open()
        while b"takes requests" not in systemd.recv(999):
            pass
        over.set()


def test_whom_systemd_did_not_start_tells_nobody(readiness, monkeypatch):
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    before = threading.active_count()
    start_notifier(readiness)
    assert threading.active_count() == before
