"""A key and a collection of the same name are unrelated."""

from kvnode.core.keys import encode_key
from kvnode.core.messages.events import Failure
from kvnode.core.writes.put import Delete
from tests.support.core.cluster import Cluster

KEY, ENTRY = encode_key("default", b"ada"), encode_key("default", b"ada", b"1")


def test_a_delete_succeeds_beside_a_collection_whether_or_not_its_key_exists():
    cluster = Cluster(3)
    cluster.put(ENTRY, b"figs")
    cluster.put(KEY, b"profile")
    for _ in range(2):
        assert not isinstance(cluster.run(cluster.write_request(Delete(), KEY)), Failure)
    assert (cluster.get(KEY).value, cluster.get(ENTRY).value) == (None, b"figs")
