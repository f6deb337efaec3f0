"""Tests of `shared_kvcluster`, in pytest runs whose environment names another cluster."""

import os
import select
import socket
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

ENABLE = 'pytest_plugins = ["kvclient.testing.fixture"]\n'
LOADER = ("-p", "kvclient")
"""Loads the entry point alone, because the other installed plugins would take most of the time."""
APPLICATION = """
import os, kvclient
db = kvclient.Client()
async_db = kvclient.AsyncClient(os.environ["KVNODE_URL"])
"""
TESTS = """
import asyncio, pytest
from app import async_db, db

@pytest.fixture
def stock():
    db.incr("stock", 10)

@pytest.mark.parametrize("number", range(4))
def test_it(stock, shared_kvcluster, number):
    assert shared_kvcluster.running == ("n1", "n2")
    assert asyncio.run(async_db.decr("stock")) == 9
    with shared_kvcluster.client() as direct:
        assert direct.get_count("stock") == 9
    shared_kvcluster.pause("n1")
    shared_kvcluster.route().cut()
"""


@pytest.fixture
def run(tmp_path):
    """Provide a function that runs pytest on some files, and check that "production" is unused."""
    with socket.create_server(("127.0.0.1", 0)) as production:

        def run(*words, setting="nodes = 2", has_login=True, **files):
            (tmp_path / "pytest.ini").write_text(f"[pytest]\nshared_kvcluster = {setting}\n")
            for name, text in files.items():
                (tmp_path / f"{name}.py").write_text(text)
            variables = {"KVNODE_URL": f"kvnode://127.0.0.1:{production.getsockname()[1]}/real"}
            if has_login:
                variables |= {f"KVNODE_{name}": "real" for name in ("CERTS", "USER", "PASSWORD")}
            done = subprocess.run(
                [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *words],
                cwd=tmp_path,
                env=os.environ | variables,
                capture_output=True,
                text=True,
                check=False,
            )
            print(done.stdout, done.stderr)
            return done.stdout + done.stderr

        yield run
        assert not select.select([production], [], [], 0)[0]


def test_clients_that_conftest_imports_use_the_shared_cluster(run):
    files = {"conftest": "import app\n" + ENABLE, "app": APPLICATION, "test_it": TESTS}
    assert run(*LOADER, "-Werror", **files).strip().splitlines()[-1].count("= 4 passed in") == 1


@pytest.mark.long
def test_a_test_file_can_enable_the_plugin_after_its_imports(run):
    assert "= 4 passed" in run(*LOADER, app=APPLICATION, test_it=TESTS + ENABLE)


@pytest.mark.long
def test_each_xdist_worker_has_its_own_cluster(run):
    files = {"conftest": ENABLE, "app": APPLICATION, "test_it": TESTS}
    assert "= 4 passed in" in run(*LOADER, "-p", "xdist", "-n", "2", **files)


def test_no_node_starts_unless_it_is_needed(run, tmp_path):
    test = "import kvclient\ndb = kvclient.AsyncClient()\ndef test_it(): pass"
    output = run(
        *LOADER, setting='command = ["sh", "-c", ">started"]', conftest=ENABLE, test_it=test
    )
    assert "1 passed" in output
    assert not (tmp_path / "started").exists()


@pytest.mark.parametrize(("conftest", "setting"), [(f"# {ENABLE}", ""), (ENABLE, "off")])
def test_a_suite_can_keep_its_environment(run, conftest, setting):
    test = "import os\ndef test_it(): assert os.environ['KVNODE_URL'].endswith('real')"
    assert "1 passed" in run(*LOADER, setting=setting, conftest=conftest, test_it=test)


def test_a_file_that_is_not_selected_does_not_enable_the_plugin(run):
    test = """
import os, sys
def test_it():
    assert os.environ["KVNODE_URL"].endswith("real")
    assert [name for name in sys.modules if name.startswith("kv")] == ["kvclient_pytest"]
"""
    assert "1 passed" in run(*LOADER, "test_it.py", test_it=test, test_other=ENABLE)


def test_a_client_from_before_the_plugin_stops_the_run(run):
    conftest = "import kvclient\ndb = kvclient.AsyncClient()\n" + ENABLE
    output = run(has_login=False, conftest=conftest, test_it="def test_it(): pass")
    assert "-p kvclient.testing.fixture" in output
    assert "passed" not in output


def test_an_invalid_setting_stops_the_run(run):
    assert "ERROR: the setting shared_kvcluster" in run(
        *LOADER, setting="node = 5", conftest=ENABLE
    )


OPTION = 'def pytest_addoption(parser): parser.addoption("--token")\n'


@pytest.mark.parametrize(
    "value", ["x" * 300, "x/" * 3_000, "loop"], ids=["long name", "long path", "symlink loop"]
)
def test_the_value_of_a_suites_own_option_need_not_be_a_valid_path(run, tmp_path, value):
    (tmp_path / "loop").symlink_to("loop")
    test = f"def test_it(pytestconfig): assert pytestconfig.option.token == {value!r}"
    assert "1 passed" in run(*LOADER, "--token", value, conftest=OPTION, test_it=test)


@pytest.mark.parametrize("words", [("--token", "abc"), ("-o", "testpaths=sui*")])
def test_a_word_that_is_no_path_does_not_hide_a_conftest(run, tmp_path, words):
    folder = "tests" if "--token" in words else "suite"
    (tmp_path / folder).mkdir()
    files = {
        f"{folder}/conftest": "import kvclient\ndb = kvclient.AsyncClient()\n" + ENABLE + OPTION,
        f"{folder}/test_it": "def test_it(): pass",
    }
    assert "1 passed" in run(*LOADER, *words, **files)
