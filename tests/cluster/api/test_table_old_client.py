"""The latest release's client and today's maintain, query and build the same indexes."""

from pathlib import Path

import pytest

from kvclient import Index
from kvclient.testing import Cluster
from tests.support.clients import post_model
from tests.support.clients.post_model import INDEXES, Post
from tests.support.clients.tables import entries, ids, shorten_interval
from tests.support.processes.releases import LATEST, run, unpack

CONNECT = f"""
sys.path.append({str(Path(post_model.__file__).parent)!r})
from post_model import INDEXES, Index, Post
import kvclient
from kvclient._api.tables import catalog
catalog.INTERVAL_S = 0.08
db = kvclient.Client(sys.argv[1], timeout=30)
posts = db.table("posts", Post, indexes=INDEXES)
"""


@pytest.mark.slow
def test_both_clients_share_the_indexes_that_the_older_one_has_declared(tmp_path, monkeypatch):
    def as_released(*lines):
        run(tree.python(CONNECT + "\n".join(lines), kit.seeds))

    shorten_interval(monkeypatch)
    tree = unpack(LATEST, tmp_path)
    with Cluster(1, links=False) as kit, kit.client(timeout=30) as db:
        as_released('posts.put("1", Post(author="Ada", site="https://example.org"))')
        posts = db.table("posts", Post, indexes=INDEXES)
        assert ids(posts.find(author="Ada")) == ids(posts.find(site="https://example.org")) == ["1"]
        posts.put("2", Post(author="Ada"))
        posts = db.table("posts", Post, indexes=INDEXES | {"by": Index("author")})
        posts.build_indexes()
        as_released(
            'assert [*dict(posts.find(author="ada"))] == ["1", "2"]',
            'posts.put("2", Post(author="Bob"))',
            'db.table("posts").put("3", {"author": "ada"})',
            'db.table("posts", indexes={"at": Index("at")}).put("4", {})',
        )
        assert ids(posts.find(by="ada")) == ["1", "3"]
        assert ids(posts.find(tags="all")) == ["3", "1", "2"]
        posts.delete_many(["1", "2", "3", "4"])
        assert entries(db) == []
