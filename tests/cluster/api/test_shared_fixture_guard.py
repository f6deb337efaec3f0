"""Tests of `shared_kvcluster` with applications that point KVNODE_URL to another cluster."""

import re
import subprocess
import sys

import pytest

from kvclient.testing import Cluster
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

DOTENV = """
import os
OWN = {!r}
def load_dotenv(): os.environ["KVNODE_URL"] = "kvnode://" + OWN
"""
HEAD = """
import asyncio, contextlib, os, threading, pytest
from kvclient import AsyncClient, Client
from env_file import OWN, load_dotenv
pytest_plugins = ["kvclient.testing.fixture"]
"""
AT_IMPORT = """
load_dotenv()
db, url = Client(), os.environ["KVNODE_URL"]

@pytest.fixture(scope="session")
def cleared(): db.delete("k")

def test_refused_client_of_the_module(cleared, shared_kvcluster): db.delete("k")
def test_refused_lazy_client(shared_kvcluster): Client(url).delete("k")
def test_kept_without_the_shared_cluster(): assert Client().get("k") == b"v"
"""
AT_RUN_TIME = """
@pytest.fixture(autouse=True)
def restored(monkeypatch): monkeypatch.setenv("KVNODE_URL", os.environ["KVNODE_URL"])

@pytest.fixture
def loaded(): load_dotenv()

def delete():
    load_dotenv()
    Client().delete("k")

def test_kept_explicit_address(shared_kvcluster):
    with Client(OWN) as db:
        assert db.get("k") == b"v"

def test_refused_in_a_fixture(shared_kvcluster, loaded): open("ran", "w")
def test_refused_in_the_test(shared_kvcluster): delete()

def test_refused_async(shared_kvcluster):
    load_dotenv()
    asyncio.run(AsyncClient().delete("k"))

def test_refused_although_caught_and_restored(shared_kvcluster):
    with contextlib.suppress(BaseException):
        delete()
    os.environ["KVNODE_URL"] = shared_kvcluster.url

def test_refused_in_a_thread(shared_kvcluster):
    thread = threading.Thread(target=delete)
    thread.start()
    thread.join()

def test_refused_django_cache(shared_kvcluster):
    from kvclient.django import KvnodeCache
    load_dotenv()
    KvnodeCache("", {"OPTIONS": {"ignore_outages": True}}).set("k", 1)

def test_refused_remembered_url(shared_kvcluster): Client(OWN).delete("k")

def test_kept_route(shared_kvcluster):
    os.environ["KVNODE_URL"] = shared_kvcluster.route("other").url
    Client().delete("k")

@pytest.mark.kvcluster(nodes=1)
def test_kept_both_clusters(shared_kvcluster, kvcluster):
    os.environ["KVNODE_URL"] = kvcluster.seeds
    Client().delete("k")

def test_kept_client_for_later():
    global db
    load_dotenv()
    db = Client(lazy=True)

def test_refused_client_from_an_earlier_test(shared_kvcluster): db.delete("k")
"""


@pytest.fixture(scope="module")
def own():
    """Provide the cluster that plays the developer's own."""
    with Cluster(1, links=False) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "tests", long_except([AT_IMPORT, AT_RUN_TIME], AT_IMPORT), ids=["at import", "at run time"]
)
def test_a_test_fails_before_it_writes_to_the_developers_cluster(own, tmp_path, tests):
    (tmp_path / "pytest.ini").write_text("[pytest]\nshared_kvcluster = nodes = 1\n")
    (tmp_path / "env_file.py").write_text(DOTENV.format(own.seeds))
    (tmp_path / "test_it.py").write_text(HEAD + tests)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "kvclient"]
    with own.client() as db:
        db.put("k", b"v")
        output = subprocess.run(
            [*command, "-rA", "-vv"], cwd=tmp_path, capture_output=True, text=True, check=False
        ).stdout
        print(output)
        assert db.get("k") == b"v"
    with own.client() as db:
        assert "django" not in db.topology.keyspaces
    assert not (tmp_path / "ran").exists()
    passed = re.findall(r"^PASSED \S+::(\w+)", output, re.MULTILINE)
    assert passed == re.findall(r"test_kept\w+", tests)
    explained = rf"^(?:FAILED|ERROR) \S+::(\w+) .*{own.seeds}.*load_dotenv"
    refused = re.findall(explained, output, re.MULTILINE)
    assert sorted(refused) == sorted(re.findall(r"test_refused\w+", tests))
