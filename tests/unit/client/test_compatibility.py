"""The public names and signatures of kvclient and its test kit, compared with the last release."""

import shutil

import griffe
import pytest

from tests.support.processes.releases import LATEST, ROOT, unpack

pytestmark = pytest.mark.slow

CHANGED_ARGUMENTS = {
    (f"{prefix}{owner}.update", name)
    for prefix in ("", "Async")
    for owner, mapping in (("RemoteHash", "items"), ("RemoteSortedSet", "scores"))
    for name in ("self", mapping, "named")
}
"""The deliberate changes, each of which the changelog lists with its upgrade step."""
INTERNAL_ARGUMENTS = {(f"{prefix}Table.__init__", "has_hooks") for prefix in ("", "Async")}
"""Changes to a constructor that takes private types, and that only the client calls."""


def load(tree):
    paths = [tree / "client", tree / "proto"]
    return griffe.load("kvclient", search_paths=paths, resolve_aliases=True, resolve_external=True)


def is_deliberate(change):
    argument = getattr(change.old_value, "name", None)
    name = ".".join(change.obj.path.split(".")[-2:])
    return (name, argument) in CHANGED_ARGUMENTS | INTERNAL_ARGUMENTS


def breaks(released, tree):
    """Return the changes that a program could notice. The value of a constant may change."""
    return [
        each.explain()
        for each in griffe.find_breaking_changes(released, load(tree))
        if each.kind is not griffe.BreakageKind.ATTRIBUTE_CHANGED_VALUE and not is_deliberate(each)
    ]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return load(unpack(LATEST, tmp_path_factory.mktemp("release")).path)


def test_every_public_name_and_signature_of_the_latest_release_still_works(released):
    assert breaks(released, ROOT) == []


def test_the_comparison_covers_inherited_methods_and_the_modules_of_the_kit(released, tmp_path):
    for package in ("client/kvclient", "proto/kvproto"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=lambda *_: ["__pycache__"])
    for name, old, new in (
        ("_api/counters.py", "def decr(", "def decrement("),
        ("_api/containers/hashes.py", "*fields: Key, ttl: TTL = None", "*fields: Key, ttl: TTL"),
        ("testing/certificates.py", "def make_certificates(", "def _make_certificates("),
    ):
        file = tmp_path / "client/kvclient" / name
        file.write_text(file.read_text().replace(old, new))
    found = "\n".join(breaks(released, tmp_path))
    assert [x for x in ("decr", "discard", "make_certificates") if x not in found] == []
