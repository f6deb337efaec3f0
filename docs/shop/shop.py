"""A small web shop on kvnode. KVNODE_URL names the cluster."""

import secrets
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from uuid import UUID

from fastapi import Cookie, Depends, FastAPI, HTTPException, Query, Response

import kvclient

HOUR = timedelta(hours=1)


@dataclass
class Order:
    """What a customer has bought."""

    id: UUID
    customer: str
    placed: datetime
    postcode: str
    additions: dict[str, int]
    items: dict[str, int]
    total: Decimal


@dataclass
class History:
    """A page of orders, and the `after` of the next page."""

    orders: list[Order]
    next: str | None


db = kvclient.AsyncClient()
sessions, prices = db.keyspace("sessions").as_text(), db.keyspace("cache").as_model(Decimal)
carts, last_orders = db.as_model(int), db.as_model(Order)
indexes = {field: kvclient.Index(field, order="placed") for field in ("customer", "postcode")}
orders = db.table("orders", Order, indexes=indexes)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Connect, and create the keyspaces unless another worker has done so."""
    async with db:
        await db.create_keyspace("sessions", exist_ok=True)
        await db.create_keyspace("cache", max_bytes=64 << 20, evict="lru", exist_ok=True)
        yield


app = FastAPI(lifespan=lifespan)
app.add_exception_handler(kvclient.KVError, lambda *_: Response("try again", status_code=503))
app.add_exception_handler(kvclient.InvalidRequest, lambda *_: Response(status_code=400))


@app.post("/login/{name}")
async def log_in(name: str, response: Response) -> None:
    """Begin a session. A real shop would check a password first."""
    token = secrets.token_urlsafe()
    await sessions.put(token, name, ttl=HOUR)
    response.set_cookie("session", token, httponly=True)


async def logged_in(session: Annotated[str, Cookie(max_length=64)] = "") -> str:
    """Return the customer's name, and renew the session."""
    name = session and await sessions.get(session)
    if name and await sessions.touch(session, ttl=HOUR):
        return name
    raise HTTPException(401)


Customer = Annotated[str, Depends(logged_in)]


async def additions_of(customer: str) -> dict[str, int]:
    """Return the fields of a cart. Each is named by an addition's id and its item."""
    return {field: count async for field, count in carts.hash(f"cart:{customer}").items()}


def items_of(additions: dict[str, int]) -> dict[str, int]:
    """Return the total count of each item."""
    items: Counter[str] = Counter()
    for field, count in additions.items():
        items[field.partition(":")[2]] += count
    return dict(items)


@app.get("/cart")
async def read_cart(customer: Customer) -> dict[str, int]:
    """Return the items in the cart, with the additions of all browser tabs."""
    return items_of(await additions_of(customer))


@app.put("/cart/{item}/{addition_id}")
async def add_to_cart(
    customer: Customer, item: str, addition_id: UUID, count: Annotated[int, Query(gt=0)]
) -> None:
    """Add some of an item. The browser chooses the id, so a repeated request adds them once."""
    await carts.hash(f"cart:{customer}").put(f"{addition_id}:{item}", count)


@app.delete("/cart/{item}")
async def remove_from_cart(customer: Customer, item: str) -> None:
    """Remove all of an item."""
    fields = [each for each in await additions_of(customer) if each.partition(":")[2] == item]
    await carts.hash(f"cart:{customer}").discard(*fields)


async def price_of(item: str) -> Decimal:
    """Return a price from the cache. The formula stands in for a slow catalogue."""
    return await prices.get_or_set(item, lambda: Decimal("0.25") * len(item), ttl=60)


@app.put("/orders/{order_id}")
async def check_out(customer: Customer, order_id: UUID, postcode: str) -> Order | None:
    """Order the cart. Repeating the request finishes an attempt that has failed halfway."""

    async def next_order(last: Order | None) -> Order | None:
        if last:
            await complete(last)  # its own request may have crashed, or be running
        if await orders.get(f"{customer}:{order_id}"):
            return last
        additions = await additions_of(customer)
        if not (items := items_of(additions)):
            raise HTTPException(409, "the cart is empty")
        total = sum([count * await price_of(item) for item, count in items.items()], Decimal(0))
        return Order(order_id, customer, datetime.now(UTC), postcode, additions, items, total)

    if last := await last_orders.modify(f"last-order:{customer}", next_order):
        await complete(last)
    return await orders.get(f"{customer}:{order_id}")


async def complete(order: Order) -> None:
    """Store an order, and take its additions out of the cart. This is safe to repeat."""
    await orders.modify(f"{order.customer}:{order.id}", lambda stored: stored or order)
    await carts.hash(f"cart:{order.customer}").discard(*order.additions)


@app.get("/orders")
async def list_orders(customer: Customer, postcode: str = "", after: str = "") -> History:
    """Return the customer's latest orders. The staff can ask for those to a postcode instead."""
    if postcode and customer != "staff":
        raise HTTPException(403)
    if postcode:
        query = orders.find(postcode=postcode, reverse=True)
    else:
        query = orders.find(customer=customer, reverse=True)
    page = await query.page(50, after=after)
    return History([order for _, order in page.items], page.next)
