"""Under the usual umask, other users of the machine can read no stored value."""

from __future__ import annotations

import os
import stat

import pytest

from kvclient.testing import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_a_local_cluster_and_the_copies_of_its_values_are_private(cluster, tmp_path):
    nodes = cluster(1)
    data = nodes.node("n1").folder
    assert nodes.run("put", "key", "value")[0] == 0
    assert nodes.run("export", "--out", str(tmp_path / "export"))[0] == 0
    for words in (("save", "k"), ("backup",)):
        assert nodes.run(*words, str(tmp_path / words[0]))[0] == 0

    copies = [tmp_path / name for name in ("export", "save", "backup")]
    assert [each for each in (nodes.local.directory, data, *copies) if mode(each) & 0o077] == []


def test_the_data_directories_of_the_test_kit_are_private(tmp_path):
    with Cluster(1, links=False, directory=tmp_path):
        assert mode(tmp_path / "n1") == 0o700


@pytest.mark.parametrize(("given", "closed"), [(0o755, 0o750), (0o770, 0o770)])
def test_an_existing_directory_is_closed_to_others_but_not_to_its_group(cluster, given, closed):
    nodes = cluster(1, start=False)
    data = nodes.node("n1").folder
    data.mkdir()
    data.chmod(given)

    nodes.start()

    assert mode(data) == closed
    assert mode(data / "node.log") == 0o644, "the directory's group need not be the file's"


def test_a_shared_directory_keeps_its_mode_and_gets_only_closed_files(cluster):
    nodes = cluster(1, start=False)
    data = nodes.node("n1").folder
    data.mkdir()
    data.chmod(0o1777)

    nodes.start()
    assert nodes.run("put", "key", "value")[0] == 0

    assert mode(data) == 0o1777
    assert mode(data / "store") == 0o750
    assert [each for each in data.rglob("*") if mode(each) & 0o007] == []
