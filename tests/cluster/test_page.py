"""The page that shows the cluster, as people see it: in a real browser, while a node dies.

Where there is no Chromium the browser's tests are skipped; what the page is told is tried all the
same. `KVNODE_PICTURES=DIR` keeps what the browser showed.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import kvclient
from kvnode.runtime.settings.toml import http_address
from tests.support.browser import BROWSER, Browser
from tests.support.nodes import Nodes, until

needs_browser = pytest.mark.skipif(
    BROWSER is None, reason="no browser here: it is Debian's package chromium"
)
MARKUP = "<img src=x onerror=\"document.title='broken out'\">"
PICTURES = os.environ.get("KVNODE_PICTURES")


@pytest.fixture
def asked(trio: Nodes) -> Iterator[Nodes]:
    """Three nodes, of which clients ask something all the while."""
    over = threading.Event()

    def ask() -> None:
        with kvclient.Client(trio.seeds) as db:
            while not over.wait(0.02):
                db.put_many(dict.fromkeys(("a", "b", MARKUP), b"v"))
                db.get_many([MARKUP] * 20)

    asking = threading.Thread(target=ask)
    asking.start()
    try:
        yield trio
    finally:
        over.set()
        asking.join()


def told(nodes: Nodes, name: str = "n1") -> dict:
    status, text = nodes.page(name, "/cluster.json")
    assert status == 200, text
    return json.loads(text)


def url(nodes: Nodes, name: str = "n1") -> str:
    return f"http://{http_address(nodes.node(name).address)}/"


def test_every_node_tells_the_whole_cluster(asked: Nodes) -> None:
    def with_samples(name: str) -> dict | None:
        seen = told(asked, name)
        is_sampled = MARKUP in {each["key"] for each in seen["keys"]}
        return seen if is_sampled and seen["work"]["operations"][0]["per_s"] > 0 else None

    for name in asked.ids:
        seen = until(partial(with_samples, name), what="sampling the rate and the busiest keys")
        assert seen["node"] == name
        assert [(each["id"], each["state"]) for each in seen["nodes"]] == [
            (each, "up") for each in asked.ids
        ]
        assert all(each["memory_bytes"] > 1 << 20 for each in seen["nodes"])


def test_a_name_that_somebody_gave_to_loopback_shows_nothing(trio: Nodes) -> None:
    """A browser that is led here by his page would let him read along."""
    status, text = trio.page("n1", "/cluster.json", host="evil.example:8001")
    assert (status, "by that name" in text) == (403, True)
    assert trio.page("n1", "/cluster.json", host="localhost:8001")[0] == 200


@needs_browser
def test_a_person_sees_that_all_is_well_then_who_died_and_what_to_do(asked: Nodes) -> None:
    with Browser() as browser:
        browser.show(url(asked))
        browser.until("document.querySelectorAll('#keys tr').length >= 3")
        # On a machine that is as busy as one of tests there may be no headroom.
        browser.until(
            "/^(All is well|Clients are served)/.test(document.querySelector('#title').textContent)"
        )
        assert "is down" not in browser.run("document.querySelector('#verdict').innerText")
        assert MARKUP in browser.run("document.querySelector('#keys').innerText")
        pictures(browser, "well")
        asked.kill("n3")
        try:
            browser.until("/n3 is down/.test(document.querySelector('#findings').innerText)")
            assert "kvnode start n3" in browser.run("document.querySelector('#verdict').innerText")
            assert browser.run("document.querySelector('#title').textContent").startswith("Clients")
            pictures(browser, "one-down")
        finally:
            asked.start("n3")
            asked.wait_linked()
        browser.until("document.querySelectorAll('#nodes [data-state=up]').length === 3")
        assert browser.run("document.title") != "broken out"
        assert browser.errors == []


@needs_browser
def test_it_fits_a_phone_and_works_without_a_mouse(trio: Nodes) -> None:
    with Browser() as browser:
        browser.show(url(trio), width=360, height=640, dark=True)
        browser.until("document.querySelectorAll('#nodes tr').length === 3")
        assert browser.run("document.documentElement.scrollWidth") <= 360
        light, dark = "rgb(247, 247, 245)", "rgb(20, 21, 22)"
        paper = "getComputedStyle(document.body).backgroundColor"
        assert browser.run(paper) == dark
        browser.look(width=360)
        assert browser.run(paper) == light
        browser.press("Tab")
        assert browser.run("document.activeElement.textContent") == "n1"
        browser.press("Enter")
        assert "What n1 owns" in browser.run("document.querySelector('#legend').textContent")
        dimmed = "document.querySelectorAll('#ring .dim[data-node=n1]').length"
        assert browser.run(dimmed) == 0
        assert browser.run(dimmed.replace("n1", "n2")) > 0


@needs_browser
def test_a_page_whose_own_node_dies_says_so_and_names_the_others(trio: Nodes) -> None:
    with Browser() as browser:
        browser.show(url(trio, "n2"))
        browser.until("document.querySelectorAll('#nodes tr').length === 3")
        trio.kill("n2")
        try:
            browser.until("document.querySelectorAll('#text a').length === 2")
            title = browser.run("document.querySelector('#title').textContent")
            assert title == "This node does not answer"
            assert browser.run("document.querySelector('#text a').href") == url(trio)
        finally:
            trio.start("n2")
            trio.wait_linked()


def pictures(browser: Browser, name: str) -> None:
    """Keep what is to be seen, on a desk and a phone, by day and by night."""
    if PICTURES is None:
        return
    for width in (1280, 390):
        for dark in (False, True):
            browser.look(width=width, dark=dark)
            height = browser.run("document.documentElement.scrollHeight")
            browser.look(width=width, height=height, dark=dark)
            file = f"{name}-{width}{'-dark' if dark else ''}.png"
            browser.picture(Path(PICTURES) / file)
    browser.look(width=1280)
