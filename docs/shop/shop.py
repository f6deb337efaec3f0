"""A small web shop on kvnode. KVNODE_URL names the cluster."""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from uuid import UUID

from fastapi import Cookie, Depends, FastAPI, HTTPException, Response

import kvclient

HOUR = timedelta(hours=1)


@dataclass
class Order:
    """What a customer has bought."""

    id: UUID
    placed: datetime
    postcode: str
    items: dict[str, int]
    total: Decimal


db = kvclient.AsyncClient()
sessions, prices = db.keyspace("sessions").as_text(), db.keyspace("cache").as_model(Decimal)
carts, orders, indexes = db.as_json(), db.as_model(Order), db.as_text()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Connect, and create the keyspaces unless another worker has done so."""
    async with db:
        await db.create_keyspace("sessions", exist_ok=True)
        await db.create_keyspace("cache", max_bytes=64 << 20, evict="lru", exist_ok=True)
        yield


app = FastAPI(lifespan=lifespan)
app.add_exception_handler(kvclient.KVError, lambda *_: Response("try again", status_code=503))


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


@app.get("/cart")
async def read_cart(customer: Customer) -> dict[str, int]:
    """Return the items in the cart, with the changes of all browser tabs."""
    return {item: count async for item, count in carts.hash(f"cart:{customer}").items()}


@app.put("/cart/{item}")
async def change_cart(customer: Customer, item: str, count: int) -> None:
    """Set the count of one item, or remove the item."""
    cart = carts.hash(f"cart:{customer}")
    await (cart.put(item, count) if count > 0 else cart.discard(item))


async def price_of(item: str) -> Decimal:
    """Return a price from the cache. The formula stands in for a slow catalogue."""
    return await prices.get_or_set(item, lambda: Decimal("0.25") * len(item), ttl=60)


@app.put("/orders/{order_id}")
async def check_out(customer: Customer, order_id: UUID, postcode: str) -> Order:
    """Order the cart. Repeating the request finishes an attempt that has failed halfway."""
    async with db.lock(f"checkout:{customer}", ttl=10):  # or two tabs could order the same cart
        return await place_order(customer, order_id, postcode)


async def place_order(customer: str, order_id: UUID, postcode: str) -> Order:
    """Store the order, index it, and take its items out of the cart."""
    key = f"order:{customer}:{order_id}"
    if latest := await orders.get_latest(key):
        order = latest.value
    elif items := await read_cart(customer):
        total = sum([count * await price_of(item) for item, count in items.items()], Decimal(0))
        order = Order(order_id, datetime.now(UTC), postcode, items, total)
        await orders.put_if(key, order, absent=True)
    else:
        raise HTTPException(409, "the cart is empty")
    for index in (f"customer:{customer}", f"postcode:{order.postcode}"):
        await indexes.collection(index).put(f"{order.placed:%Y%m%d%H%M%S%f}:{order_id}", key)
    await carts.hash(f"cart:{customer}").discard(*order.items)
    return order


@app.get("/orders")
async def list_orders(customer: Customer, postcode: str = "") -> list[Order]:
    """Return the customer's latest orders. The staff can ask for those to a postcode instead."""
    if postcode and customer != "staff":
        raise HTTPException(403)
    index = indexes.collection(f"postcode:{postcode}" if postcode else f"customer:{customer}")
    keys = [key async for _, key in index.range(reverse=True, limit=50)]
    return [order for order in await orders.get_many(keys) if order]
