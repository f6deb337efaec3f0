"""Tests of the web UI against real nodes, most of them in a real browser.

The browser tests are skipped if Chromium is not installed. Set `KVNODE_PICTURES=DIR` to save
screenshots. On a loaded machine a node can miss one poll and briefly show as not responding, so the
tests wait for each state of the page instead of asserting it once.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from functools import partial

import pytest

from kvnode.runtime.settings.toml import http_address
from tests.support.clients.browser import BROWSER, Browser, save_screenshots
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow

needs_browser = pytest.mark.skipif(
    BROWSER is None, reason="Chromium is not installed (Debian package: chromium)"
)
MARKUP = "<img src=x onerror=\"document.title='broken out'\">"


@pytest.fixture
def loaded(trio: Nodes) -> Iterator[Nodes]:
    """Three nodes under a light, continuous client load."""
    stop = threading.Event()

    def send_requests() -> None:
        with trio.client(timeout=60) as db:
            while not stop.wait(0.05):
                db.put_many(dict.fromkeys(("a", "b", MARKUP), b"v"))
                db.get_many([MARKUP] * 20)

    thread = threading.Thread(target=send_requests)
    thread.start()
    try:
        yield trio
    finally:
        stop.set()
        thread.join()


def cluster_json(nodes: Nodes, name: str = "n1") -> dict:
    status, body = nodes.page(name, "/cluster.json")
    assert status == 200, body
    return json.loads(body)


def url(nodes: Nodes, name: str = "n1") -> str:
    return f"http://{http_address(nodes.node(name).address)}/"


def test_every_node_reports_the_whole_cluster(loaded: Nodes) -> None:
    def with_samples(name: str) -> dict | None:
        document = cluster_json(loaded, name)
        is_sampled = MARKUP in {each["key"] for each in document["keys"]}
        is_up = all(each["state"] == "up" for each in document["nodes"])
        return (
            document
            if is_sampled and is_up and document["work"]["operations"][0]["per_s"] > 0
            else None
        )

    for name in loaded.ids:
        document = until(partial(with_samples, name), what="sampling the rate and the busiest keys")
        assert document["node"] == name
        assert [(each["id"], each["state"]) for each in document["nodes"]] == [
            (each, "up") for each in loaded.ids
        ]
        assert all(each["memory_bytes"] > 1 << 20 for each in document["nodes"])


def test_loopback_node_rejects_a_foreign_host_header(trio: Nodes) -> None:
    """This prevents DNS rebinding, by which another site's script could read the data."""
    status, body = trio.page("n1", "/cluster.json", host="evil.example:8001")
    assert (status, "listens on loopback" in body) == (403, True)
    assert trio.page("n1", "/cluster.json", host="localhost:8001")[0] == 200


def text(selector: str) -> str:
    """Return a JavaScript expression for the text of an element."""
    return f"document.querySelector('{selector}').textContent"


def count(selector: str) -> str:
    """Return a JavaScript expression for the number of matching elements."""
    return f"document.querySelectorAll('{selector}').length"


ALL_UP = f"{count('#nodes [data-state=up]')} === 3"


def ring_is(health: str) -> str:
    """Return a JavaScript expression that is true if the whole ring has this health."""
    return f"{count('#ring [data-health]')} === 1 && {count(f'#ring [data-health={health}]')} === 1"


@needs_browser
def test_web_ui_shows_a_loaded_cluster_and_then_a_failed_node(loaded: Nodes) -> None:
    with Browser() as browser:
        browser.show(url(loaded))
        # A busy test machine may cause a warning about low headroom.
        browser.until(
            f"{ALL_UP} && {ring_is('healthy')} && /^(Healthy|Available)/.test({text('#title')})"
        )
        browser.until(f"{text('#keys')}.includes({json.dumps(MARKUP)})")
        browser.until(f"{text('#nodes')}.includes('{loaded.node('n2').address}')")
        browser.until(f"{text('#stat-keys')} === '3' && {text('#keyspaces th')} === 'default'")
        browser.until(f"/^≈ [0-9]+$/.test({text('#keyspaces [data-column^=Keys]')})")
        for chart in ("#throughput", "#latency"):
            assert "now" in browser.run(text(chart)), "the time axis is labelled"
        save_screenshots(browser, "healthy")
        links = "[...document.querySelectorAll('#keys a')]"
        hot_key = browser.run(f"{links}.find((a) => a.text === {json.dumps(MARKUP)}).href")
        loaded.kill("n3")
        try:
            browser.until(
                f"{ring_is('degraded')} && {text('#title')}.startsWith('Available')"
                f" && /n3 is down.*kvnode start n3/.test({text('#findings')})"
            )
            save_screenshots(browser, "one-down")
        finally:
            loaded.start("n3")
            loaded.wait_linked()
        browser.until(f"{ALL_UP} && {ring_is('healthy')}")
        assert browser.run(count("img")) == 0
        browser.show(hot_key)
        browser.until(f"{text('h1')} === {json.dumps(MARKUP)} && {text('pre')} === 'v'")
        assert browser.errors == []


@needs_browser
def test_web_ui_is_neutral_while_loading_and_works_on_a_phone_and_by_keyboard(trio: Nodes) -> None:
    with Browser() as browser:
        browser.call("Fetch.enable", patterns=[{"urlPattern": "*cluster.json*"}])  # Hold the data.
        browser.show(url(trio), width=360, height=640, dark=True)
        browser.until("document.readyState === 'complete'")
        icon = "getComputedStyle(document.querySelector('#title'), '::before').content"
        assert browser.run(icon) in ('"…"', '"!"'), "loading, or timed out, but not healthy"
        browser.call("Fetch.disable")

        browser.until(ALL_UP)
        assert browser.run("document.documentElement.scrollWidth") <= 360
        background = "getComputedStyle(document.body).backgroundColor"
        assert browser.run(background) == "rgb(14, 17, 23)"
        browser.set_viewport(width=360)
        browser.until(f"{background} === 'rgb(244, 245, 247)'")

        browser.press("Tab")
        assert browser.run("document.activeElement.href") == f"{url(trio)}keys.html"
        browser.press("Tab")
        focused = browser.run("document.activeElement.textContent")
        assert focused in trio.ids
        browser.press("Enter")
        browser.until(f"{text('#legend')}.includes('replicas on {focused} are highlighted')")
        selected = (
            "[...document.querySelectorAll('#ring .selected')].map((arc) => arc.dataset.node)"
        )
        assert set(browser.run(selected)) == {focused}
        assert browser.errors == []


@pytest.mark.long
@needs_browser
def test_web_ui_shows_lost_quorum_and_links_to_other_nodes_if_its_own_fails(trio: Nodes) -> None:
    with Browser() as browser:
        browser.show(url(trio, "n2"))
        browser.until(ALL_UP)
        try:
            trio.kill("n1", "n3")
            browser.until(
                f"{ring_is('unavailable')} && {text('#title')} === 'Keys are unavailable'"
                f" && !{text('#status')}.includes('serving')"
            )
            save_screenshots(browser, "two-down")
            trio.kill("n2")
            browser.until(
                f"{count('#text a')} === 2 && {text('#title')} === 'This node is not responding'"
            )
            assert browser.run("document.querySelector('#text a').href") == url(trio)
            assert browser.run("document.body.dataset.connection") == "stale"
            save_screenshots(browser, "stale")
        finally:
            trio.start()
            trio.wait_linked()
        browser.until(f"{ALL_UP} && document.body.dataset.connection === 'live'")
        assert browser.errors == []
