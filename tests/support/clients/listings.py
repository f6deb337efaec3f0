"""Reads the listings of keyspaces that have both plain values and typed keys."""

import kvclient


def plain_rows(listing):
    """Return what `items` or `rows` lists for the keys that are not typed keys."""
    rows = []
    while True:
        try:
            rows.append(next(listing))
        except StopIteration:
            return rows
        except kvclient.WrongType:
            continue
