"""The test kit's cluster, without processes."""

from unittest.mock import Mock

import pytest

from kvclient.testing import Cluster


@pytest.mark.parametrize("name", ["puts", "kvnode_puts", "kvnode_puts_total"])
def test_a_metric_is_found_by_its_short_or_full_name(name):
    cluster = Mock()
    cluster._node.return_value.page.return_value = "kvnode_puts_total 7\n"
    assert Cluster.metric(cluster, "n1", name) == 7
