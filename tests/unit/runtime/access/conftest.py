"""Fixtures for the tests of a node's gate."""

from __future__ import annotations

import pytest

from kvnode.runtime.access import route_permissions
from kvnode.runtime.access.route_permissions import Requirement
from tests.support.certificates import Authority


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    made = Authority(tmp_path_factory.mktemp("certs"))
    made.node("n1", "127.0.0.1")
    made.node("n2", "127.0.0.1")
    for name in ("admin", "ada", "gone"):
        made.user(name)
    return made


@pytest.fixture
def methods(monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve a few test methods with different permission requirements."""
    served = {
        "/test.T/Who": Requirement.KNOWN,
        "/test.T/Talk": Requirement.KNOWN,
        "/test.T/Peer": Requirement.NODE,
        "/test.T/Admin": Requirement.ADMIN,
        "/test.T/Probe": Requirement.ANYONE,
    }
    monkeypatch.setattr(route_permissions, "METHODS", served)
    monkeypatch.setattr("kvnode.runtime.access.gate.METHODS", served)
