"""A chaos test: customers use the shop while each node is killed in turn."""

import runpy
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from fastapi.testclient import TestClient

pytest_plugins = ["kvclient.testing.fixture"]


def test_the_shop_loses_nothing_while_nodes_die(kvcluster, monkeypatch):
    monkeypatch.setenv("KVNODE_URL", f"kvnode://{kvcluster.seeds}?timeout=30")
    app = runpy.run_path(str(Path(__file__).with_name("shop.py")))["app"]
    with TestClient(app) as browser, ThreadPoolExecutor(4) as tabs:

        def send(method, path, **query):
            """Send a request as a browser would: again after a 503."""
            responses = (browser.request(method, path, params=query) for _ in range(5))
            return next(each for each in responses if each.status_code != 503).raise_for_status()

        assert browser.get("/cart").status_code == 401
        send("POST", "/login/ada")
        placed = []
        for node in kvcluster.ids:
            wanted = {f"{node}-item{number:02}": 2 for number in range(20)}
            adding = [tabs.submit(send, "PUT", f"/cart/{item}", count=2) for item in wanted]
            wait(adding, return_when="FIRST_COMPLETED")
            kvcluster.kill(node)
            assert all(each.result() for each in adding)
            assert send("GET", "/cart").json() == wanted

            path = f"/orders/{uuid.uuid4()}"
            order = send("PUT", path, postcode=node).json()
            assert (order["items"], order["total"]) == (wanted, "90.00")
            assert send("PUT", path, postcode=node).json() == order  # A repeat orders nothing.
            assert send("GET", "/cart").json() == {}
            placed.insert(0, order)
            kvcluster.start(node)

        assert send("GET", "/orders").json() == placed
        send("POST", "/login/staff")
        assert send("GET", "/orders", postcode="n1").json() == placed[-1:]
