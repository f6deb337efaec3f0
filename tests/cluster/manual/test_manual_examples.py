"""Runs the examples of the manual's Start and Use pages.

A Python block that follows a file name, such as "in `conftest.py`:", is written to that file and
run by pytest. The other Python blocks of a page run in order, with shared globals, against one
cluster. The README and the tutorial are typed by test_readme.py.
"""

from __future__ import annotations

import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import redis

from kvclient import Client
from kvclient.testing import schedule
from tests.support.examples import DOCS, examples, python_blocks, run_python, with_ports
from tests.support.processes.nodes import environment

pytestmark = pytest.mark.slow

SCRIPT_PAGES = [
    "redis/data-types.md",
    "start/installation.md",
    "start/data-model.md",
    "start/from-redis-or-cassandra.md",
    "use/conditional-writes.md",
    "use/change-feed.md",
    "use/caching.md",
    "use/client.md",
    "use/data-types.md",
    "use/tables.md",
    "redis/README.md",
    "redis/scripts.md",
    "redis/recipes.md",
    "use/other-languages.md",
    "use/chaos.md",
]
PAGES = [*SCRIPT_PAGES, "use/patterns.md", "guarantees.md", "glossary.md", "README.md"]
FORKING_PYTEST = """
import sys, pytest
from tests.support.processes.forkserver import forking
with forking():
    sys.exit(pytest.main(["--disable-plugin-autoload", "-p", "no:cacheprovider", *sys.argv[1:]]))
"""
CRASHING_PROJECTION = """
import os, signal, sqlite3, sys
sql = sqlite3.connect(sys.argv[2])
sql.set_trace_callback(lambda text: "INTO pos" in text and os.kill(os.getpid(), signal.SIGKILL))
project(kvclient.Client(sys.argv[1]).keyspace("ledger").as_json(), sql)
"""


@pytest.mark.parametrize("page", SCRIPT_PAGES)
def test_python_examples_return_the_stated_values(page, trio, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first_port = int(trio.local.addresses[0].rpartition(":")[2])
    blocks = [example for example, file in python_blocks(page) if file is None]
    assert blocks
    names = {}
    try:
        for example in blocks:
            run_python(with_ports(example.text, first_port), names, DOCS / page, example.line)
    finally:
        if isinstance(names.get("db"), Client):
            names["db"].close()
        for each in names.values():
            if isinstance(each, redis.Redis):
                each.close()


@pytest.mark.long
@pytest.mark.parametrize(
    ("page", "default_file", "expected_files"),
    [
        ("use/patterns.md", "recipes.py", ["recipes.py", "conftest.py", "test_recipes.py"]),
        ("use/testing.md", None, ["test_tickets.py"]),
        ("use/chaos.md", None, ["conftest.py", "test_failures.py"]),
    ],
    ids=["use/patterns.md", "use/testing.md", "use/chaos.md"],
)
def test_pytest_examples_pass(page, default_file, expected_files, tmp_path):
    files = {}
    for example, file in python_blocks(page):
        if name := file or default_file:
            files[name] = files.get(name, "") + example.text + "\n\n"
    assert list(files) == expected_files
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8")
    require_pytest_passes(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("half", ["tabs", "not tabs"])
def test_the_example_shop_passes_its_chaos_test(tmp_path, half):
    require_pytest_passes(shutil.copytree(DOCS / "shop", tmp_path / "shop"), "-k", half)


@pytest.mark.long
@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("app.add_exception_handler", "# "),
        ('if await orders.get(f"{customer}:{order_id}")', "if False"),
        ("discard(*order.additions)", "clear()"),
    ],
    ids=["no error handler", "unrepeatable checkout", "cleared cart"],
)
def test_the_tests_of_the_shop_find_its_mistakes(tmp_path, right, wrong):
    shop = shutil.copytree(DOCS / "shop", tmp_path / "shop") / "shop.py"
    shop.write_text(shop.read_text("utf-8").replace(right, wrong), "utf-8")
    with pytest.raises(AssertionError, match="Injected fault"):
        require_pytest_passes(shop.parent, "-k", "checkout", "--show-capture=no")


def require_pytest_passes(folder, *options):
    result = subprocess.run(
        [sys.executable, "-c", FORKING_PYTEST, str(folder), *options],
        cwd=folder,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-6_000:] + result.stderr[-2_000:]


def test_the_read_model_survives_a_crash_in_the_middle_of_a_page(trio, tmp_path):
    texts = [each.text for each, _ in python_blocks("use/change-feed.md") if "\ndef " in each.text]
    code, names, file = "\n".join(["import kvclient", *texts]), {}, str(tmp_path / "balances.db")
    exec(code, names)
    with trio.client() as db, closing(sqlite3.connect(file)) as sql:
        db.create_keyspace("ledger", feed=600)
        bank = db.keyspace("ledger").as_json()
        names["book"](bank, "account:ada", 1)
        assert names["project"](bank, sql) == {"account:ada": 1}
        for amount in (10, 100, 1_000):
            names["book"](bank, "account:ada", amount)
        command = [sys.executable, "-c", code + CRASHING_PROJECTION, trio.seeds, file]
        assert subprocess.call(command, env=environment(), timeout=60) == -signal.SIGKILL
        assert names["project"](bank, sql) == {"account:ada": 1_111}


def test_example_fault_schedule_is_valid():
    (example,) = (e for e in examples((DOCS / "use/chaos.md").read_text()) if e.language == "toml")
    (fault,) = schedule.parse(example.text, ["n1", "n2", "n3"])
    assert (fault.kind, fault.nodes, fault.amount_ms) == ("slow", ("n3",), 200)


@pytest.mark.parametrize("page", PAGES)
def test_every_example_is_run_or_marked_as_not_run(page):
    languages = {
        example.language
        for example in examples((DOCS / page).read_text("utf-8"))
        if example.reason_not_run is None
    }
    run = {"python"} if page in (*SCRIPT_PAGES, "use/patterns.md") else set()
    # tests/support/workloads/job_queues.py runs the shell commands of the recipes.
    others = {"use/chaos.md": {"toml"}, "redis/recipes.md": {"sh"}}
    assert languages <= run | others.get(page, set())


@pytest.mark.parametrize("code", ["1 + 1  # 3", "print(1 + 1)  # 3", "two = 1 + 1  # 2"])
def test_wrong_or_misplaced_stated_value_fails(code):
    with pytest.raises(AssertionError):
        run_python(code, {}, Path("page.md"))
