"""Chaos tests of the shop: each of its calls fails in each way, and each node dies."""

import uuid
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from fastapi.testclient import TestClient
from shop import app


@pytest.fixture
def send(shared_kvcluster):
    """Provide a function that sends a request as a browser would: again after a 503."""

    def send(method, path, **query):
        responses = (browser.request(method, path, params=query) for _ in range(5))
        return next(each for each in responses if each.status_code != 503).raise_for_status().json()

    with TestClient(app) as browser:
        yield send


def add(send, item):
    send("PUT", f"/cart/{item}/{uuid.uuid4()}", count=2)


def test_a_cart_is_filled_whichever_call_fails(shared_kvcluster, send):
    path = f"/cart/figs/{uuid.uuid4()}"

    def fill():
        send("POST", "/login/ada")
        send("PUT", path, count=2)

    for fault in shared_kvcluster.each_fault(crashes=True, races=True):
        with fault:
            fill()
        if fault.outcome == "crashed":
            fill()
        assert send("GET", "/cart") == {"figs": 2}


def test_a_checkout_orders_once_whichever_call_fails(shared_kvcluster, send):
    for fault in shared_kvcluster.each_fault(crashes=True, races=True):
        send("POST", "/login/ada")
        add(send, "figs")
        path = f"/orders/{uuid.uuid4()}"
        with fault:
            order = send("PUT", path, postcode="N1")
        if fault.outcome == "crashed":
            shared_kvcluster.advance(60)  # the cache's locks expire
            order = send("PUT", path, postcode="N1")
        assert (order["items"], order["total"]) == ({"figs": 2}, "2.00")
        assert (send("GET", "/orders")["orders"], send("GET", "/cart")) == ([order], {})
        send("POST", "/login/staff")
        assert send("GET", "/orders", postcode="N1") == {"orders": [order], "next": None}


def test_two_tabs_order_a_cart_once(shared_kvcluster, send):
    for fault in shared_kvcluster.each_fault(races=True):
        send("POST", "/login/ada")
        add(send, "figs")
        with fault, ThreadPoolExecutor(2) as tabs:
            for _ in range(2):
                tabs.submit(send, "PUT", f"/orders/{uuid.uuid4()}", postcode="N1")
        assert len(send("GET", "/orders")["orders"]) == 1


def test_units_that_are_added_during_a_checkout_are_not_lost(shared_kvcluster, send):
    for fault in shared_kvcluster.each_fault(races=True):
        send("POST", "/login/ada")
        add(send, "figs")
        with fault, ThreadPoolExecutor(2) as tabs:
            order = tabs.submit(send, "PUT", f"/orders/{uuid.uuid4()}", postcode="N1")
            tabs.submit(add, send, "figs")
        assert order.result()["items"]["figs"] + send("GET", "/cart").get("figs", 0) == 4
        send("DELETE", "/cart/figs")
        assert send("GET", "/cart") == {}


def test_a_session_ends_an_hour_after_its_last_use(shared_kvcluster, send):
    send("POST", "/login/ada")
    for _ in range(2):
        shared_kvcluster.advance(3_000)
        assert send("GET", "/cart") == {}
    shared_kvcluster.advance(3_601)
    with pytest.raises(Exception, match="401 Unauthorized"):
        send("GET", "/cart")


def test_concurrent_tabs_lose_no_item_while_nodes_die(shared_kvcluster, send):
    send("POST", "/login/ada")
    for node in shared_kvcluster.ids:
        wanted = {f"{node}-item{number}": 2 for number in range(20)}
        with ThreadPoolExecutor(4) as tabs:
            adding = [tabs.submit(add, send, item) for item in wanted]
            wait(adding, return_when="FIRST_COMPLETED")
            shared_kvcluster.kill(node)
        assert not any(each.exception() for each in adding)
        assert send("PUT", f"/orders/{uuid.uuid4()}", postcode="N1")["items"] == wanted
        shared_kvcluster.start(node)
