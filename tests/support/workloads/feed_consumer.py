"""A consumer of the change feed that keeps a copy of the keys."""

from __future__ import annotations


class Consumer:
    """Applies the feed to `view`, whose keys are plain keys or pairs of collection and entry."""

    def __init__(self, keyspace, **options):
        self.keyspace, self.options = keyspace, options
        self.cursor = keyspace.changes(**options).cursor
        self.view = {}

    def read(self, wait=0):
        """Apply one page, and return it."""
        page = self.keyspace.changes(self.cursor, wait=wait, **self.options)
        for change in page.changes:
            if change.kind == "delete":
                self.view.pop(name_of(change), None)
            else:
                self.view[name_of(change)] = change.error or change.type or change.value
        self.cursor = page.cursor
        return page

    def catch_up(self):
        """Apply pages until one has `caught_up`, and return the last change of each key."""
        last = {}
        while True:
            page = self.read()
            last |= {name_of(change): change for change in page.changes}
            if page.caught_up:
                return last


def name_of(change):
    """Return the name under which a view keeps a change."""
    return (change.collection, change.key) if change.collection else change.key
