"""The cluster key is created once, is readable only by its owner, and is validated on load."""

from __future__ import annotations

import errno
import json
import os
import stat
from pathlib import Path

import pytest

from kvnode.lifecycle.cluster_key import FILE, ClusterKeyError, create, load


def test_created_key_loads_unchanged(tmp_path: Path) -> None:
    born = create(tmp_path)
    assert load(tmp_path) == born
    assert (len(born.cluster_id), len(born.key)) == (16, 32)


def test_key_records_the_initial_nodes(tmp_path: Path) -> None:
    assert create(tmp_path, ["n1", "n2"]).nodes == load(tmp_path).nodes == ("n1", "n2")
    assert create(tmp_path, ["n3"]).nodes == ("n1", "n2")


def test_older_key_file_has_no_initial_nodes(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text(json.dumps({"cluster_id": "00" * 16, "key": "00" * 32}))
    assert load(tmp_path).nodes == ()


def test_key_file_may_have_a_bom_and_crlf_line_endings(tmp_path: Path) -> None:
    born = create(tmp_path)
    text = (tmp_path / FILE).read_text()
    (tmp_path / FILE).write_bytes(("\ufeff" + text.replace("\n", "\r\n")).encode())
    assert load(tmp_path) == born


def test_existing_key_is_not_created_again(tmp_path: Path) -> None:
    assert create(tmp_path) == create(tmp_path)


def test_failed_creation_leaves_no_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="No space"):
            create(tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert create(tmp_path) == load(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_concurrent_creations_agree_on_one_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = os.link

    def link_late(draft: Path, path: Path, **options: int) -> None:
        if path.name == FILE:
            with monkeypatch.context() as undone:
                undone.setattr(os, "link", link)
                create(tmp_path)
        link(draft, path, **options)

    monkeypatch.setattr(os, "link", link_late)
    assert create(tmp_path) == load(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_key_can_be_created_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(draft: Path, path: Path, **_: int) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    assert create(tmp_path) == load(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_each_cluster_gets_its_own_id_and_key(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    one, other = create(tmp_path), create(tmp_path / "other")
    assert one.cluster_id != other.cluster_id
    assert one.key != other.key


def test_only_the_owner_may_read_the_key(tmp_path: Path) -> None:
    create(tmp_path)
    assert stat.S_IMODE((tmp_path / FILE).stat().st_mode) == 0o600


def test_error_for_a_missing_key_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(
        ClusterKeyError, match=r"cluster\.key is missing: copy it from another node"
    ):
        load(tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "7",
        "{}",
        '{"cluster_id": 7, "key": 8}',
        '{"cluster_id": "zz", "key": "00"}',
        json.dumps({"cluster_id": "00" * 15, "key": "00" * 32}),
        json.dumps({"cluster_id": "00" * 16, "key": "00" * 31}),
        "é",
    ],
)
def test_invalid_key_file_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / FILE).write_text(text, encoding="utf-8")
    with pytest.raises(ClusterKeyError, match="is not a valid cluster key file"):
        load(tmp_path)


def test_error_for_an_unreadable_key_gives_the_reason(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    with pytest.raises(ClusterKeyError, match="cannot be read: Is a directory"):
        load(tmp_path)


def test_a_broken_file_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("broken")
    with pytest.raises(ClusterKeyError):
        create(tmp_path)
    assert (tmp_path / FILE).read_text() == "broken"
