"""Tests of loading and reloading TLS credentials."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

import pytest

from kvproto.transport.tls import TLS, Reloadable, node_name
from tests.support.certificates import Authority


def test_context_is_cached_until_its_files_change(tmp_path: Path):
    file, made = tmp_path / "f", []
    file.write_text("1")
    fresh = Reloadable(lambda: made.append(file.read_text()) or len(made), [file])
    assert (fresh(), fresh(), made) == (1, 1, ["1"])
    file.write_text("two")
    assert (fresh(), made) == (2, ["1", "two"])


def test_unusable_files_keep_the_old_context_and_are_reported_once(tmp_path: Path):
    authority, reported = Authority(tmp_path), []
    cert, key = authority.user("ada")
    fresh = Reloadable(
        TLS(authority.ca, cert, key)._made, [authority.ca, cert, key], reported.append
    )
    first = fresh()
    good = cert.read_bytes()
    cert.write_bytes(good[:50])  # a partially copied file
    assert fresh() is first
    assert fresh() is first
    assert len(reported) == 1
    cert.write_bytes(good)
    os.utime(cert, (1, 1))
    assert fresh() is not first
    assert isinstance(fresh(), ssl.SSLContext)


def test_missing_or_invalid_file_is_named_in_the_error(tmp_path: Path):
    with pytest.raises(OSError, match=r"none\.crt cannot be read"):
        TLS(tmp_path / "none.crt").context()
    (tmp_path / "text").write_text("text")
    with pytest.raises(ValueError, match="is not a certificate"):
        TLS(tmp_path / "text").context()
    authority = Authority(tmp_path)
    ada, bob = authority.user("ada"), authority.user("bob")
    with pytest.raises(ValueError, match=r"bob\.key is not the key of .*ada\.crt"):
        TLS(authority.ca, ada[0], bob[1]).context()


def test_node_name_is_unique_and_is_not_a_real_host():
    assert node_name("n1") == "n1.node.kvnode"
    assert len({node_name(name).lower() for name in ("N1", "n1", "n.1", "n1.", "x-n1")}) == 5
    assert TLS("ca.crt").of_node("n2").host == "n2.node.kvnode"
