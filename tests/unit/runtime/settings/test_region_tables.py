"""Tests for regions in cluster.toml."""

from __future__ import annotations

import pytest

from kvnode.runtime.settings import config

FILE = (
    "[cluster]\npartitions = 16\n[region.eu]\n[region.us]\nreplicas = 2\n"
    '[keyspace.default]\nconsistency = "local"\nresolve = "newest"\nhome = "us"\n'
) + "".join(
    f'[[node]]\nid = "n{at}"\naddress = "127.0.0.1:700{at}"\nregion = "{region}"\n'
    for at, region in enumerate(["eu", "us"] * 4, 1)
)


def test_every_partition_has_the_declared_replicas_in_each_region():
    topology = config.initial_topology(config.parse(FILE), bytes(16))
    assert topology.keyspaces[0].numbers[:3] == (5, 3, 3)
    for owners in topology.owner_numbers:
        assert [topology.region_of[node] for node in owners] == ["eu"] * 3 + ["us"] * 2
    assert config.parse(config.render(config.settings_now(topology))) == config.parse(FILE)


def test_a_file_without_regions_has_none_of_their_keys():
    text = config.render(config.default_config())
    assert [key for key in ("region", "consistency", "home") if key in text] == []


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("replicas = 2", "replicas = 5", ":5: region us: replicas is 5, more than its nodes"),
        ("replicas = 2", "replicas = 0", ":5: region us: replicas must be"),
        ("replicas = 2", "[region.ap]", ":5: region ap has no node"),
        ("replicas = 2", '[region."a b"]', ":5: a region needs a name of"),
        ("[region.us]", "[region]", "a region table needs a name"),
        ('region = "eu"', "", "node n1 is in region default, which is not declared"),
        ('home = "us"', 'home = "ap"', ":9: keyspace default: home must be one of"),
        ('home = "us"', "r = 1", ":9: keyspace default: r cannot be 1"),
        ('resolve = "newest"', "", ":7: keyspace default: resolve must be"),
    ],
)
def test_an_impossible_layout_is_refused(old, new, why):
    with pytest.raises(config.ConfigError, match=why):
        config.parse(FILE.replace(old, new, 1))
