"""Tests of the key browser in headless Chromium. Set `KVNODE_PICTURES=DIR` to save screenshots."""

from __future__ import annotations

import json
import time
from contextlib import closing

import pytest

from bench.filled import fill
from kvclient import Right
from kvclient.testing import Cluster
from kvnode.bench.workload import key_at
from kvnode.core.versions.hlc import timestamp
from kvnode.runtime.settings.toml import http_address
from kvproto import kv_pb2, kv_pb2_grpc
from tests.support.clients.browser import BROWSER, Browser, save_screenshots
from tests.support.processes.nodes import Nodes, wait_for_topology
from tests.support.scale import scaled

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(BROWSER is None, reason="Chromium is not installed (Debian: chromium)"),
]

KEYS = scaled(2_000, soak=100_000)
MARKUP = "<img src=x onerror=\"document.title='broken out'\">"
CART = b'{"customer":12345678901234567890,"items":["%s"]}'
TEXTS = ["山田\u3000太郎", "می\u200cشود", "👩\u200d👩\u200d👧"]
LOADED = "document.querySelector('main').ariaBusy === 'false'"


def texts(browser, selector):
    return browser.run(f"[...document.querySelectorAll('{selector}')].map((e) => e.textContent)")


def navigate(browser, script):
    """Run a script that leads to another page, and wait until that page is shown."""
    browser.run(f"document.querySelector('main').ariaBusy = 'true'; {script}")
    browser.until(LOADED)


def click(browser, label):
    controls = "[...document.querySelectorAll(':is(form, main) :is(a, button)')]"
    navigate(browser, f"{controls}.find((e) => e.textContent === {json.dumps(label)}).click()")


def search(browser, text, button="Search"):
    browser.run(f"document.querySelector('#prefix').value = {json.dumps(text)}")
    click(browser, button)


def all_pages(browser, selector="#list td a"):
    """Press Next until the last page, and return the names or other cells in sorted order."""
    names = texts(browser, selector)
    while texts(browser, "#show-next:enabled"):
        click(browser, "Next")
        names += texts(browser, selector)
    assert texts(browser, "#error") == []
    return sorted(names)


def all_names(nodes, prefix):
    """Follow the cursors as `all_pages` does, but without the cost of drawing each page."""
    names, cursor = [], ""
    while True:
        page = json.loads(
            nodes.page("n1", f"/keys.json?view=keys&prefix={prefix}&cursor={cursor}")[1]
        )
        names += [row["key"] for row in page["rows"]]
        if not (cursor := page["cursor"]):
            return sorted(names)


@pytest.fixture
def degraded(tmp_path):
    """A filled cluster whose node n3 is down, and has lost a conflict by one vote to two."""
    settings = "\n[limits]\nsettle_after_ms = 3600000\n"
    with closing(Nodes(tmp_path / "cluster", 3, settings=settings)) as nodes:
        nodes.start()
        nodes.stop()
        fill(nodes.local, KEYS, 16, seed=1)
        # The timestamps are fixed, so that the writes are concurrent however long a restart takes.
        now_ms = time.time_ns() // 1_000_000
        for side, item, age_ms in ((["n3"], b"coffee", 0), (["n1", "n2"], b"tea", 250)):
            nodes.kill()
            nodes.start(*side)
            nodes.wait_linked()
            put = kv_pb2.PutRequest(key=b"cart:ada", value=CART % item, w=len(side))
            put.write_id, put.timestamp = item.ljust(16), timestamp(now_ms - age_ms)
            put.ttl_ms = 86_400_000
            with nodes.channel(side[0]) as channel:
                kv_pb2_grpc.KVStub(channel).Put(put, timeout=30)
        nodes.start("n3")
        nodes.wait_linked()
        with nodes.client(timeout=60) as db:
            assert db.get("cart:ada", r=3) == CART % b"tea"
            db.put_many(
                {f"odd:{MARKUP}": MARKUP.encode(), b"odd:\xff": b"\xfe\0", rb"odd:\xff": b"slash"}
            )
            db.run_commands([("HSET", "odd:hash", MARKUP, b"\xff")])
            db.collection(MARKUP).put("a&b=#%+ c", b"entry")
        nodes.kill("n3")
        yield nodes


@pytest.mark.long
def test_all_keys_a_conflict_and_odd_names_are_browsed_while_a_node_is_down(degraded):
    with Browser() as browser:
        browser.show(f"http://{http_address(degraded.node('n1').address)}/keys.html")
        browser.until(LOADED)
        first = texts(browser, "#list td a")
        click(browser, "Next")
        assert set(first).isdisjoint(texts(browser, "#list td a"))
        click(browser, "Previous")
        assert texts(browser, "#list td a") == first

        navigate(browser, "location.hash = 'view=open'")
        assert "cart:ada in keyspace default" in texts(browser, "#list tbody")[0]
        click(browser, "Conflicts")
        assert "coffee" in texts(browser, "#list tbody")[0]
        click(browser, "cart:ada")
        assert "most votes: 2 to 1" in texts(browser, "#rule")[0]
        assert sorted(texts(browser, "#replicas tr:has(td:nth-child(4) .won) td:first-child")) == [
            "n1",
            "n2",
        ]
        assert texts(browser, "#replicas tr:has([data-tone=bad]) td:first-child") == ["n3"]
        assert '\n  "customer": 12345678901234567890,\n' in texts(browser, "pre")[0]
        assert "24 hours" in texts(browser, "#facts")[0]
        save_screenshots(browser, "key-conflict")

        search(browser, "cart:")
        size, ttl, value = texts(browser, "#list td")[2:5]
        assert (size, ttl, value) == (
            "49 bytes",
            "24 hours",
            f"2 siblings {(CART % b'tea').decode()}",
        )

        search(browser, "odd:")
        starts = {MARKUP, r"\xfe\x00", "slash", MARKUP + r"=\xff"}
        assert set(all_pages(browser, "#list .start")) == starts
        search(browser, "odd:")
        assert all_pages(browser) == [f"odd:{MARKUP}", r"odd:\\xff", r"odd:\xff", "odd:hash"]
        for name, content in {
            f"odd:{MARKUP}": MARKUP,
            r"odd:\xff": "0000  fe 00",
            r"odd:\\xff": "slash",
            "odd:hash": MARKUP + r"\xff",
        }.items():
            search(browser, name)
            click(browser, name)
            assert texts(browser, "h1") == [name]
            assert content in texts(browser, "#content")[0]
            assert texts(browser, "img") == []

        for label in ("Collections", MARKUP, "a&b=#%+ c"):
            click(browser, label)
        assert texts(browser, "pre") == ["entry"]
        browser.run("document.querySelector('#show-hex').click()")
        assert "65 6e 74 72 79" in texts(browser, "pre")[0]

        click(browser, "Keys")
        expected = [key_at(number, 16).decode() for number in range(KEYS)]
        search(browser, expected[0].removesuffix("00"))
        assert all_pages(browser) == expected[:100]
        browser.set_viewport(width=360)
        assert browser.run("document.documentElement.scrollWidth") <= 360
        assert browser.errors == []
    assert all_names(degraded, "bench:") == expected


@pytest.fixture(scope="module")
def single():
    with Cluster(1, links=False) as cluster:
        with cluster.client(timeout=60) as db:
            db.put_many({f"row:{number:03}": b"v" for number in range(160)})
            db.put_many(dict.fromkeys([*TEXTS, "both"], b"v"))
            for name in ("room", "both"):
                db.collection(name).put("entry", b"v")
        yield cluster


@pytest.fixture
def browser(single):
    with Browser() as opened:
        opened.show(f"http://{http_address(single.node('n1').address)}/keys.html", height=500)
        opened.until(LOADED)
        yield opened
        assert opened.errors == []


def test_valid_text_is_shown_as_it_is_and_leads_back_to_its_key(browser):
    for name in TEXTS:
        search(browser, name)
        click(browser, name)
        assert (texts(browser, "h1"), texts(browser, "pre")) == ([name], ["v"])


@pytest.mark.long
def test_open_key_opens_a_collection(browser):
    search(browser, "room", "Open key")
    assert texts(browser, "#list td a") == ["entry"]
    navigate(browser, "history.back()")
    assert len(texts(browser, "#list td a")) == 50
    search(browser, "both", "Open key")
    assert texts(browser, "pre") == ["v"]
    click(browser, "both")
    assert texts(browser, "#list td a") == ["entry"]


@pytest.mark.long
def test_back_returns_to_the_page_the_scroll_position_and_the_link(browser):
    click(browser, "Next")
    names = texts(browser, "#list td a")
    browser.run("document.querySelectorAll('#list td a')[30].focus()")
    place = "[scrollY, document.activeElement.textContent]"
    before = browser.run(place)
    assert before[0] > 0
    click(browser, names[30])
    assert browser.run("scrollY") == 0
    navigate(browser, "history.back()")
    assert (texts(browser, "#list td a"), browser.run(place)) == (names, before)
    browser.run("window.isOld = true; location.reload()")
    browser.until(f"!window.isOld && {LOADED}")
    assert (texts(browser, "#list td a"), browser.run(place)) == (names, before)
    assert texts(browser, "#show-previous:enabled")


@pytest.mark.long
def test_loading_keeps_the_focus_of_a_tab(browser):
    browser.run("document.querySelectorAll('#views a')[1].focus()")
    click(browser, "Collections")
    assert browser.run("document.activeElement.matches('#views [aria-current=true]')")


@pytest.mark.long
def test_a_frozen_node_is_reported_and_loading_keeps_what_was_typed(single, browser):
    single.pause("n1")
    try:
        browser.run("document.querySelector('#show-next').click()")
        browser.run("document.querySelector('#prefix').focus()")
        browser.call("Input.insertText", text="row:1")
        browser.until("document.querySelector('#waiting').textContent")
        browser.until("document.querySelector('#failed')")
    finally:
        single.resume("n1")
    click(browser, "Retry")
    assert len(texts(browser, "#list td a")) == 50
    assert browser.run("[document.activeElement.value, waiting.textContent]") == ["row:1", ""]


def test_a_user_who_is_limited_to_a_prefix_sees_nothing_else():
    with Cluster(3, links=False, is_secured=True) as cluster, Browser() as browser:
        with cluster.client(timeout=60) as db:
            db.create_keyspace("carts")
            rights = [Right("read", "carts", "cart:"), Right("write")]
            db.create_user("shop", password="password", rights=rights)
            wait_for_topology(db)
            db.put("cart:1", b"secret")
            carts = db.keyspace("carts")
            for prefix, value in (("cart:", b"public"), ("other:", b"secret")):
                carts.put(f"{prefix}1", value)
                carts.collection(f"{prefix}room").put("cart:1", value)
                carts.run_commands(
                    [("RPUSH", f"{prefix}list", value), ("SET", f"{prefix}large", value * 200_000)]
                )
        # Chromium does not know the test cluster's certificate authority.
        browser.call("Security.setIgnoreCertificateErrors", ignore=True)
        browser.show(f"https://shop:password@{http_address(cluster.node('n1').address)}/keys.html")
        browser.until(LOADED)
        assert texts(browser, "option") == ["carts"]
        assert all_pages(browser, "#list .start") == ["public", "public"]
        search(browser, "cart:")
        names = all_pages(browser)
        assert names == ["cart:1", "cart:large", "cart:list"]
        for name in names:
            search(browser, name, "Open key")
            assert "public" in texts(browser, "#content")[0]
        click(browser, "Collections")
        assert all_pages(browser) == ["cart:room"]
        for query in (
            "prefix=",
            "prefix=cart",
            "view=conflicts",
            "view=collections&prefix=other",
            "collection=other:room&prefix=cart:",
            "view=key&collection=other:room&key=cart:1",
            "view=key&keyspace=default&key=cart:1",
            *(f"view=key&key=other:{name}" for name in ("1", "list", "large", "absent")),
        ):
            navigate(browser, f"location.hash = '{query}'")
            assert "shop may not read" in texts(browser, "#failed")[0], query
            assert "secret" not in texts(browser, "body")[0]
        assert browser.errors == []
