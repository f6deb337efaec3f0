"""Tests of the web UI's files in headless Chromium, with canned responses in place of a node."""

from __future__ import annotations

import json
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from shutil import copytree

import pytest

from kvnode.runtime.admin.web_ui.overview import to_json
from kvnode.runtime.admin.web_ui.snapshot import SILENT
from tests.support.clients.browser import BROWSER, Browser, save_screenshots
from tests.unit.runtime.admin.web_ui.builders import snapshot, work

FILES = files("kvnode.runtime.admin.web_ui") / "files"
HOT_KEYS = "[...document.querySelectorAll('#keys a')].map((a) => a.text).join('')"
SHOWN = {
    "  a b ": r"\x20\x20a b\x20",
    "😀" * 1000 + r"\xff" * 96: "😀" * 48 + "…" + r"\xff" * 48,
}


@pytest.fixture
def site(tmp_path):
    """The URL of a server whose keys.json always lists the keys of `SHOWN`."""
    folder = copytree(FILES, tmp_path / "site")
    rows = [{"key": key, "type": "value", "partition": 0, "replicas": []} for key in SHOWN]
    document = {"keyspaces": [{"name": "default"}], "rows": rows}
    (folder / "keys.json").write_text(json.dumps(document))
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.slow
@pytest.mark.skipif(BROWSER is None, reason="Chromium is not installed (Debian: chromium)")
def test_odd_names_are_legible_in_a_list_and_an_empty_name_is_not_opened(site):
    with Browser() as browser:
        browser.show(f"{site}/keys.html")
        browser.until("document.querySelector('#list')")
        key_and_text = "(a) => [new URLSearchParams(a.hash).get('key'), a.text]"
        links = browser.run(f"[...document.querySelectorAll('#list td a')].map({key_and_text})")
        assert dict(links) == SHOWN
        browser.run("document.querySelector('#open').click()")
        assert browser.run("[location.hash, document.activeElement.id]") == ["", "prefix"]
        assert browser.errors == []


@pytest.mark.slow
@pytest.mark.skipif(BROWSER is None, reason="Chromium is not installed (Debian: chromium)")
def test_the_overview_shows_long_latencies_in_seconds_and_explains_its_terms(site, tmp_path):
    document = to_json(snapshot(work("n1"), work("n2"), SILENT), 1)
    for keyspace in document["keyspaces"]:
        keyspace["estimated_keys"] = 0
    document["work"]["operations"][0]["p99_ms"] = 999
    for span in ("minute", "hour"):
        document["work"][span] |= {"p50_ms": [2, 2], "p99_ms": [40, 1_900]}
    (tmp_path / "site/cluster.json").write_text(json.dumps(document))
    with Browser() as browser:
        browser.show(site)
        browser.until("document.querySelector('#latency-hour text')")
        save_screenshots(browser, "slow")
        for chart in ("#latency", "#latency-hour"):
            ticks = f"[...document.querySelectorAll('{chart} [text-anchor=end]')]"
            labels = browser.run(f"{ticks}.map((tick) => tick.textContent)")
            assert labels == ["0", "500 ms", "1 s", "1.5 s", "2 s"]
        assert browser.run("document.querySelector('#stat-latency').textContent") == "1 s"
        visible = browser.run("document.body.innerText")
        for explanation in ("version (epoch)", "ailment, which", "Load is"):
            assert explanation in visible
        assert browser.errors == []


def publish(folder, hot_keys):
    document = to_json(snapshot(work("n1"), work("n2")), 1)
    document["keyspaces"] = []
    document["keys"] = [
        {"keyspace": "default", "collection": "", "key": key, "per_s": 1, "share": 0.1}
        for key in hot_keys
    ]
    (folder / "site/cluster.json").write_text(json.dumps(document))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="Chromium is not installed (Debian: chromium)")
def test_polling_leaves_the_focus_on_a_link(site, tmp_path):
    publish(tmp_path, "abcd")
    with Browser() as browser:
        browser.show(site)
        browser.until(f"{HOT_KEYS} === 'abcd'")
        browser.run("document.querySelectorAll('#keys a')[2].focus()")
        publish(tmp_path, "cedb")
        browser.until(f"{HOT_KEYS} === 'cedb'")
        assert browser.run("document.activeElement.text") == "c"

        (tmp_path / "site/cluster.json").unlink()
        browser.until("document.querySelector('#text a')")
        age = browser.run("document.querySelector('#text a').focus(); freshness.textContent")
        browser.until(f"freshness.textContent !== '{age}'")
        assert browser.run("document.activeElement.matches('#text a')")
        assert browser.errors == []


@pytest.mark.slow
@pytest.mark.skipif(BROWSER is None, reason="Chromium is not installed (Debian: chromium)")
def test_back_returns_to_the_place_in_the_overview(site, tmp_path):
    publish(tmp_path, "ab")
    with Browser() as browser:
        browser.show(site, height=400)
        browser.until(f"{HOT_KEYS} === 'ab'")
        top = browser.run("document.querySelector('#keys a').focus(); scrollY")
        assert top > 0
        # The listener keeps the page out of the back/forward cache.
        browser.run("addEventListener('unload', () => {}); document.activeElement.click()")
        browser.until("document.querySelector('#failed')")
        browser.run("history.back()")
        browser.until(f"{HOT_KEYS} === 'ab'")
        assert browser.run("[scrollY, document.activeElement.text]") == [top, "a"]


def test_the_overview_labels_its_counts_as_records():
    page = (FILES / "index.html").read_text(encoding="utf-8")
    assert "<dt>Records (estimate)</dt>" in page
    assert ">Records</th>" in page
