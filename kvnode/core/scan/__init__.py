"""Scans: owners read slices of a key range, and a coordinator merges them into pages."""
