"""Under the usual umask, other users of the machine can read no stored value."""

from __future__ import annotations

import os
import stat

import pytest

from kvclient.testing import Cluster
from tests.support.processes.nodes import until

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
    assert "data_directory_open" not in (data / "node.log").read_text()


def test_the_data_directories_of_the_test_kit_are_private(tmp_path):
    with Cluster(1, links=False, directory=tmp_path):
        assert mode(tmp_path / "n1") == 0o700


@pytest.mark.parametrize(("given", "is_open"), [(0o755, True), (0o770, False)])
def test_an_existing_directory_keeps_its_mode_and_an_open_one_is_reported(cluster, given, is_open):
    nodes = cluster(1, start=False)
    data = nodes.node("n1").folder
    data.mkdir()
    data.chmod(given)

    nodes.start()

    until(lambda: " ready " in (data / "node.log").read_text())
    assert ("data_directory_open" in (data / "node.log").read_text()) is is_open
    assert mode(data) == given
