"""A consumer of the change feed misses nothing when a node comes back without its journal."""

import shutil

import pytest

import kvclient
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


def catch_up(db, cursor, view):
    """Apply the changes after a cursor to a view, and return the new cursor."""

    def read_page():
        nonlocal cursor
        page = db.changes(cursor)
        view.update((change.key, change.value) for change in page.changes)
        cursor = page.cursor
        return page.caught_up

    until(read_page, what="the end of the feed")
    return cursor


def write(db, prefix, count):
    values = {b"%b%d" % (prefix, number): prefix for number in range(count)}
    db.put_many(values, w=3)
    return values


def start_with(nodes, name, copy):
    """Restart a node on a copy of its data directory, or on none."""
    nodes.kill(name)
    shutil.rmtree(nodes.node(name).folder)
    if copy is not None:
        shutil.copytree(copy, nodes.node(name).folder)
    nodes.start(name)
    nodes.wait_linked()


@pytest.mark.parametrize("loss", long_except(["wiped disk", "old data directory"], "wiped disk"))
def test_one_lost_journal_loses_no_event_and_a_second_expires_the_cursor(cluster, tmp_path, loss):
    nodes, view, copies = cluster(), {}, {}
    with nodes.client(timeout=60) as db:
        db.alter_keyspace("default", feed=3_600)
        until(lambda: all(nodes.status(name).epoch > 1 for name in nodes.ids))
        start = db.changes().cursor
        expected = write(db, b"early", 20)
        for name in ("n2", "n3") if loss == "old data directory" else ():
            nodes.stop(name)
            copies[name] = shutil.copytree(nodes.node(name).folder, tmp_path / name)
            nodes.start(name)
            nodes.wait_linked()
        expected |= write(db, b"read", 20)
        before = catch_up(db, start, view)
        expected |= write(db, b"unread", 20) | {b"early0": None}
        db.delete(b"early0", w=3)

        start_with(nodes, "n3", copies.get("n3"))
        # The new journal grows past the cursor's position, so that only its id reveals the loss.
        expected |= write(db, b"late", 100)
        db.wait_converged(timeout=60)
        after = catch_up(db, before, view)
        assert view == expected

        start_with(nodes, "n2", copies.get("n2"))
        expected |= write(db, b"last", 200)
        db.wait_converged(timeout=60)
        catch_up(db, after, view)
        assert view == expected
        with pytest.raises(kvclient.CursorExpired, match=r"n2 has lost .* n3 has lost"):
            catch_up(db, before, {})
