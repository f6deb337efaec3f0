"""A query agrees with a model's validators, serializers, defaults and types, or says why not."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from itertools import count
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    StringConstraints,
    field_serializer,
    field_validator,
)

from kvclient import (
    DecodeError,
    IncomparableBound,
    Index,
    IndexIncomplete,
    InvalidRequest,
    PartialFailure,
)
from kvclient._api.tables import store
from kvclient.testing import Cluster
from tests.support.clients.either import both_clients, done, opened, rows_of
from tests.support.clients.tables import ids, post, posts_of, shorten_interval

pytestmark = pytest.mark.slow

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
Lower = Annotated[str, AfterValidator(str.lower)]


@pytest.fixture(scope="module")
def kit():
    with Cluster(1, links=False) as started:
        yield started


@pytest.fixture
def db(kit, monkeypatch):
    shorten_interval(monkeypatch, 0.02)
    kit.empty()
    with kit.client(timeout=30) as client:
        yield client


def each_field(*names, **options):
    return {name.replace(".", "_"): Index(name, **options) for name in names}


# ---- validators and serializers ----


class Place(BaseModel):
    model_config = ConfigDict(str_to_upper=True)

    country: str = "FR"


class Customer(BaseModel):
    email: Lower = ""
    site: HttpUrl | None = None
    code: Annotated[str, StringConstraints(strip_whitespace=True, max_length=5)] = ""
    tags: set[str] = set()
    ip: IPv4Address | None = None
    place: Place = Place()
    price: Decimal = 0
    fee: Decimal = 0.1

    @field_validator("tags")
    @classmethod
    def _without_signs(cls, tags):
        return {each.removeprefix("#") for each in tags}


def test_the_value_that_a_record_was_made_with_finds_it(db):
    made = {"email": "Ada@X.org", "site": "https://X.org", "code": " a ", "ip": "10.0.0.1"}
    indexes = each_field(*made, "tags", "place.country", "price", "fee")
    customers = db.table("customers", Customer, indexes=indexes)
    ada = Customer(**made, tags={"#new"}, place=Place(country="de"))
    customers.put_many({"ada": ada, "bob": Customer(email="bob@x.org", price=1, fee=1)})

    as_read = [(name, getattr(ada, name)) for name in made]
    others = [("tags", "#new"), ("place_country", "de"), ("price", 0), ("fee", Decimal("0.1"))]
    for name, value in [*made.items(), *as_read, *others]:
        assert ids(customers.find(**{name: value})) == ["ada"], (name, value)
    assert ids(customers.find(site="no URL")) == ids(customers.find(code="too long")) == []
    with pytest.raises(TypeError):
        customers.find(email=7)

    db.table("customers").put("raw", {"email": "Ada@X.org"})
    assert ids(customers.find(email="Ada@X.org")) == ["ada", "raw"]


def test_values_and_bounds_pass_through_a_serializer_and_bounds_through_no_validator(db):
    class Visit(BaseModel):
        page: Annotated[str, Field(alias="Page")]
        name: Lower = "a"
        at: datetime = NOON
        seconds: int = Field(1, gt=0)

        @field_serializer("at")
        def _as_unix_time(self, at):
            return at.timestamp()

        @field_serializer("page")
        def _with_slash(self, page):
            return "/" + page

        @field_validator("page")
        @classmethod
        def _without_slash(cls, page):
            return page.removeprefix("/")

    indexes = {name: Index("page", order=name) for name in ("at", "name", "seconds")}
    visits = db.table("visits", Visit, indexes=indexes)
    visits.put_many({"1": Visit(Page="a"), "2": Visit(Page="a", at=NOON + timedelta(1))})
    assert ids(visits.find(at="a", start=NOON + timedelta(hours=1))) == ["2"]
    assert ids(visits.find(name="/a", start="Z")) == ["1", "2"]
    assert ids(visits.find(seconds="a", start=0)) == ["1", "2"]


# ---- defaults ----


class Before(BaseModel):
    rank: int


class After(Before):
    groups: list[str] = Field(default_factory=lambda: ["all"])
    place: Place = Field(default_factory=Place)
    double: int = Field(default_factory=lambda data: 2 * data["rank"])
    token: UUID = Field(default_factory=uuid4)


def table_with_factories(db):
    indexes = each_field("groups", "place.country", "double", "token", order="rank")
    return db.table("t", After, indexes=indexes)


def test_a_record_of_an_older_program_is_found_under_the_default_of_a_factory(db):
    new, old = table_with_factories(db), db.table("t", Before)
    new.put_many({"1": After(rank=1), "3": After(rank=3, groups=["few"]), "5": After(rank=5)})
    old.put_many({str(rank): Before(rank=rank) for rank in (0, 2, 4, 6)})

    assert ids(new.find(groups="all")) == [*"012456"]
    assert ids(new.find(groups="all", start=1, end=6, reverse=True)) == [*"5421"]
    first = new.find(groups="all").page(4)
    assert ids(first.items + new.find(groups="all").page(4, after=first.next).items) == [*"012456"]
    assert ids(new.find(groups="few")) == ["3"]
    assert ids(new.find(place_country="FR")) == [*"0123456"]
    assert ids(new.find(double=12).page(1).items) == ["6"]

    assert new.build_indexes().indexed == 4
    assert ids(new.find(token=new.get("2").token)) == ["2"]
    assert ids(new.find(groups="all")) == [*"012456"]
    assert new.drop_unused_indexes() == []
    assert len(db.table("t", indexes={}).drop_unused_indexes()) == 4


def test_a_factory_orders_a_record_of_an_older_program_unless_its_result_varies(db):
    class Ordered(Before):
        size: int = Field(default_factory=lambda: 5)
        number: int = Field(default_factory=count().__next__)

    indexes = {name: Index("rank", order=name) for name in ("size", "number")}
    new = db.table("t", Ordered, indexes=indexes)
    new.put_many({str(size): Ordered(rank=1, size=size) for size in (4, 5, 6)})
    db.table("t", Before).put_many(dict.fromkeys("ab", Before(rank=1)))
    first = new.find(size=1).page(3)
    assert ids(first.items + new.find(size=1).page(3, after=first.next).items) == [*"45ab6"]
    assert ids(new.find(size=1, start=5, end=6, reverse=True)) == [*"ba5"]
    assert ids(new.find(size=1, start=6)) == ["6"]
    assert ids(new.find(number=1)) == [*"ab456"]
    new.build_indexes()
    assert db.as_json().get("t:a") == {"rank": 1, "size": 5}


def test_a_record_is_found_under_a_field_that_the_model_reads_from_a_path(db):
    class Flat(BaseModel):
        city: str = Field("none", validation_alias=AliasPath("address", "city"))

    table = db.table("t", Flat, indexes=each_field("city"))
    table.put("1", Flat())
    db.table("t").put("2", {"address": {"city": "Oslo", "zip": "0150"}})
    assert (ids(table.find(city="none")), ids(table.find(city="Oslo"))) == (["1"], ["2"])
    table.modify("2", lambda old: old.model_copy(update={"city": "Bergen"}))
    assert db.as_json().get("t:2")["address"] == {"city": "Bergen", "zip": "0150"}
    assert ids(table.find(city="Bergen")) == ["2"]


def test_a_query_for_another_value_reads_few_of_the_records_that_get_a_default(db, monkeypatch):
    def counted(self, record_ids, until):
        read.extend(record_ids)
        return values(self, record_ids, until)

    new, read, values = table_with_factories(db), [], store.TableStore.values
    new.put("few", After(rank=0, groups=["few"]))
    db.table("t", Before).put_many({str(rank): Before(rank=rank) for rank in range(20)})
    monkeypatch.setattr(store.TableStore, "values", counted)
    assert ids(new.find(groups="few").page(1).items) == ["few"]
    assert len(read) <= 3


# ---- builds ----


class Line(BaseModel):
    sku: str
    key: str = Field(default_factory=lambda data: data["sku"].lower())


class Person(BaseModel):
    name: Lower
    bio: Annotated[str, AfterValidator(lambda text: text[:3])] = ""
    lines: list[Line] = []


REST = '"bio":"long text","n":[0.1234567890123456789012,1.10,1e400,"é"]'


def test_a_build_adds_a_missing_indexed_field_and_keeps_all_else(db):
    db.as_text().put(
        "people:1", f'{{"name":"Ada",{REST},"lines":[{{"sku":"A","x":2.50}}]}}', ttl=1_000
    )
    people = db.table("people", Person, indexes=each_field("lines.key"))
    people.build_indexes()
    filled = f'{{"name":"Ada",{REST},"lines":[{{"sku":"A","x":2.50,"key":"a"}}]}}'
    assert db.get("people:1") == filled.encode()
    assert ids(people.find(lines_key="a")) == ["1"]
    assert people.ttl("1") <= 1_000


def test_a_build_changes_a_stored_indexed_field_only_on_request(db):
    db.as_text().put_many(
        {"people:1": (stored := f'{{"name":"Ada",{REST}}}'), "people:2": '{"name":"ada"}'}
    )
    people = db.table("people", Person, indexes=each_field("name", "lines.sku"))
    with pytest.raises(PartialFailure) as failure:
        people.build_indexes()
    assert ({*failure.value.errors}, db.get("people:1")) == ({"1"}, stored.encode())
    assert ids(people.find(lines_sku="A")) == []

    db.table("people").build_indexes()  # It lacks the model, so it cannot vouch for the index.
    with pytest.raises(IndexIncomplete):
        people.find(name="ada").page(1)

    people.build_indexes(rewrite=True)
    assert db.get("people:1") == stored.replace("Ada", "ada").encode()
    assert ids(people.find(name="ada")) == ["1", "2"]


# ---- types ----


def test_an_index_with_types_refuses_puts_and_queries_of_others(db):
    indexes = {
        "votes": Index("votes", type=int, order="day", order_type=date),
        "open": Index("open", type=bool, order="price", order_type=Decimal),
    }
    table = db.table("t", indexes=indexes)
    table.put("1", {"votes": 9, "day": "2030-01-02", "open": True, "price": "10"})
    table.put("2", {"votes": [9.0], "day": None, "open": True, "price": 9.5})
    assert ids(table.find(votes=9, start=date(2030, 1, 1))) == ["1"]
    assert ids(table.find(open=True)) == ["2", "1"]
    for record in {"votes": "9"}, {"votes": True}, {"votes": 1, "day": "soon"}, {"open": 1}:
        with pytest.raises(InvalidRequest):
            table.put("3", record)
    for query in {"votes": "9"}, {"votes": 9, "end": "2031"}, {"open": True, "start": "5"}:
        with pytest.raises(TypeError):
            table.find(**query)
    assert table.get("3") is None


@pytest.mark.parametrize("bound", [{"start": "500"}, {"end": "500"}, {"start": False}])
def test_a_bound_of_another_type_than_the_records_raises(db, bound):
    posts = posts_of(db)
    posts.put_many({"1": post("a", 600), "2": {"tags": "b"}})
    with pytest.raises(IncomparableBound):
        posts.find(tag="a", **bound).page(5)
    with pytest.raises(TypeError):
        ids(posts.find(tag="a", **bound))
    assert ids(posts.find(tag="b", **bound)) == []


# ---- one bad record ----


class Event(BaseModel):
    room: str = "a"
    at: datetime
    seats: int = 0


BAD = {
    "a time without a zone": ({"at": "2030-01-02T13:00:00"}, IncomparableBound),
    "a value that the model cannot read": ({"at": "2030-01-02T13:00Z", "seats": "x"}, DecodeError),
}


@both_clients
@pytest.mark.parametrize("bad", BAD)
async def test_the_error_for_one_record_comes_with_the_others(kit, db, client_class, bad):
    async with opened(client_class, kit.seeds) as client:
        events = client.table("events", Event, indexes={"room": Index("room", order="at")})
        await done(events.put_many({str(x): Event(at=NOON + timedelta(x)) for x in range(4)}))
        db.table("events").put("bad", BAD[bad][0])
        query = events.find(room="a", start=NOON)
        with pytest.raises(BAD[bad][1]) as caught:
            await done(query.page(4))
        page = caught.value.page
        assert (caught.value.key, ids(page.items)) == (b"events:bad", [*"012"])
        assert ids((await done(query.page(4, after=page.next))).items) == ["3"]
        with pytest.raises(BAD[bad][1]):
            await rows_of(query)


def test_a_loop_and_a_page_of_all_records_get_past_one_that_the_model_cannot_read(db):
    events, seen = db.table("events", Event, indexes=each_field("room")), []
    events.put_many({name: Event(at=NOON) for name in "ac"})
    db.table("events").put("b", {"at": "soon"})
    with pytest.raises(DecodeError):
        seen.extend(name for name, _ in events.find(room="a"))
    with pytest.raises(DecodeError) as caught:
        events.items().page(3)
    assert seen == sorted(ids(caught.value.page.items)) == ["a", "c"]


@pytest.mark.parametrize("model", [None, Before])
def test_other_keys_with_the_prefix_of_a_table_are_no_records(db, model):
    db.next_number("t:id")
    db.incr("t:count")
    db.set("t:1:likes").add(b"ada")
    db.put_many({"t:1:note": b"text", "t:1:list": b"[1]", "t:1:image": b"\xff"})
    table, record = db.table("t", model, indexes=each_field("rank")), (model or dict)(rank=1)
    table.put("1", record)
    assert [*table.find(rank=1)] == [*table.items()] == [("1", record)]
    assert table.items().page(1).items == [("1", record)]
    assert table.build_indexes().records == 1
    with pytest.raises(TypeError):
        table.put("2", [1])
