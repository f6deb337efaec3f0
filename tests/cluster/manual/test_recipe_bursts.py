"""Runs the manual's recipes as bursts of concurrent callers, in one process and in several."""

import json
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.examples import python_blocks
from tests.support.processes.nodes import environment

pytestmark = [pytest.mark.slow, pytest.mark.long]

CALLERS = 48
BURST = """
import json, os, sys, threading
from concurrent.futures import ThreadPoolExecutor

first, count, token = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
together = threading.Barrier(count)
cart = documents.hash("cart")


def buy(number):
    try:
        return change_stock("pears", -1)
    except LookupError:
        return None


def run_jobs(number):
    done = []
    enqueue("mails", number)
    work("mails", done.append)
    return done


def fill_cart(number):
    cart.incr("figs", ttl=86_400)
    if number % 8:
        return 0
    with db.lock("checkout"):
        ordered = {item: count for item, count in cart.items() if count > 0}
        for item, count in ordered.items():
            cart.incr(item, -count)
    return ordered.get("figs", 0)


def compute(number):
    db.incr("computed")
    return number


RECIPES = {
    "limit": lambda number: sum(is_allowed("ada") for _ in range(4)),
    "order": lambda number: count_order(f"order:{number % 10}", 100, "today"),
    "stock": buy,
    "name": lambda number: register("Ada", f"user:{number}"),
    "token": lambda number: redeem(token),
    "jobs": run_jobs,
    "cart": fill_cart,
    "ids": lambda number: db.next_number("invoices"),
    "cache": lambda number: documents.get_or_set("page", lambda: compute(number)),
}
with db, ThreadPoolExecutor(count) as threads:
    for line in sys.stdin:
        call = lambda number: (together.wait(), RECIPES[line.strip()](number))[1]
        print(json.dumps([*threads.map(call, range(first, first + count))]), flush=True)
"""


@pytest.mark.parametrize("processes", [1, 4])
def test_recipes_are_right_for_a_burst_of_callers(cluster, processes):
    nodes, each = cluster(), CALLERS // processes
    recipes = "\n".join(one.text for one, file in python_blocks("use/patterns.md") if not file)
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", recipes + BURST, str(number * each), str(each), "secret"],
            env=environment() | {"KVNODE_URL": f"kvnode://{nodes.seeds}?timeout=60"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in range(processes)
    ]

    def burst(recipe):
        for worker in workers:
            print(recipe, file=worker.stdin, flush=True)
        return [result for worker in workers for result in json.loads(worker.stdout.readline())]

    try:
        with nodes.client() as db:
            documents = db.as_json()
            documents.put_many({"stock:pears": 30, "token:secret": "ada"})
            assert Counter(burst("name")) == {True: 1, False: CALLERS - 1}
            assert Counter(burst("stock")) == {None: CALLERS - 30} | dict.fromkeys(range(30), 1)
            assert Counter(burst("token")) == {"ada": 1, None: CALLERS - 1}
            assert sorted(burst("ids")) == [*range(1, CALLERS + 1)]
            assert abs(sum(burst("limit")) - 100) <= (0 if processes == 1 else CALLERS)
            burst("order")
            assert db.collection("orders:today").count() == 10
            assert sorted(job for done in burst("jobs") for job in done) == [*range(CALLERS)]
            assert sum(burst("cart")) + documents.hash("cart")["figs"] == CALLERS
            assert (len({*burst("cache")}), db.get_count("computed")) == (1, 1)
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()
