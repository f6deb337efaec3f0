"""A cluster is born once; its secret is its owner's alone; what is no key file is told."""

from __future__ import annotations

import errno
import json
import os
import stat
from pathlib import Path

import pytest

from kvnode.runtime.lifecycle.cluster_key import FILE, ClusterKeyError, create, load


def test_what_is_made_is_what_is_read(tmp_path: Path) -> None:
    born = create(tmp_path)
    assert load(tmp_path) == born
    assert (len(born.cluster_id), len(born.key)) == (16, 32)


def test_a_key_tells_for_whom_it_was_made(tmp_path: Path) -> None:
    assert create(tmp_path, ["n1", "n2"]).nodes == load(tmp_path).nodes == ("n1", "n2")
    assert create(tmp_path, ["n3"]).nodes == ("n1", "n2")


def test_an_older_key_does_not_tell(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text(json.dumps({"cluster_id": "00" * 16, "key": "00" * 32}))
    assert load(tmp_path).nodes == ()


def test_a_key_that_an_editor_has_saved_is_the_same_key(tmp_path: Path) -> None:
    born = create(tmp_path)
    text = (tmp_path / FILE).read_text()
    (tmp_path / FILE).write_bytes(("\ufeff" + text.replace("\n", "\r\n")).encode())
    assert load(tmp_path) == born


def test_a_cluster_is_born_once(tmp_path: Path) -> None:
    assert create(tmp_path) == create(tmp_path)


def test_a_key_has_its_name_only_once_it_is_whole(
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


def test_of_two_that_make_a_cluster_at_once_one_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = os.link

    def link_late(draft: Path, path: Path) -> None:
        with monkeypatch.context() as undone:
            undone.setattr(os, "link", link)
            create(tmp_path)
        link(draft, path)

    monkeypatch.setattr(os, "link", link_late)
    assert create(tmp_path) == load(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_a_file_system_without_links_will_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(draft: Path, path: Path) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    assert create(tmp_path) == load(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_no_two_clusters_share_anything(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    one, other = create(tmp_path), create(tmp_path / "other")
    assert one.cluster_id != other.cluster_id
    assert one.key != other.key


def test_only_the_owner_may_read_the_key(tmp_path: Path) -> None:
    create(tmp_path)
    assert stat.S_IMODE((tmp_path / FILE).stat().st_mode) == 0o600


def test_a_missing_file_is_told_with_what_to_do(tmp_path: Path) -> None:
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
def test_what_is_no_key_file_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / FILE).write_text(text, encoding="utf-8")
    with pytest.raises(ClusterKeyError, match="is not a valid cluster key file"):
        load(tmp_path)


def test_a_file_that_cannot_be_read_is_told_with_the_reason(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    with pytest.raises(ClusterKeyError, match="cannot be read: Is a directory"):
        load(tmp_path)


def test_a_broken_file_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("broken")
    with pytest.raises(ClusterKeyError):
        create(tmp_path)
    assert (tmp_path / FILE).read_text() == "broken"
