"""A node's notifications to systemd."""

from __future__ import annotations

import socket
import threading

import pytest

from kvnode.lifecycle.systemd import start_notifier, words
from kvnode.runtime.admin.readiness import Readiness


@pytest.fixture
def readiness() -> Readiness:
    found = Readiness()
    found.begin("it rebuilds\nits store")
    return found


def test_starting_node_sends_ready_with_its_current_step(readiness: Readiness):
    assert words(readiness) == "READY=1\nWATCHDOG=1\nSTATUS=it rebuilds its store\n"
    readiness.open()
    assert words(readiness).endswith("STATUS=accepting requests\n")


def test_stalled_node_sends_no_watchdog_signal(readiness: Readiness):
    readiness.open()
    readiness.is_live = lambda: False
    assert "WATCHDOG" not in words(readiness)


def test_notifications_are_repeated(readiness, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(10)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        over = start_notifier(readiness, every_s=0.01)
        assert systemd.recv(999).startswith(b"READY=1\n")
        readiness.open()
        while b"accepting requests" not in systemd.recv(999):
            pass
        over.set()


def test_no_notifier_runs_without_notify_socket(readiness, monkeypatch):
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    before = threading.active_count()
    start_notifier(readiness)
    assert threading.active_count() == before
