"""Range scans: each replica reads a section (slice) of a key range, and a coordinator merges the
replicas' results into pages.
"""
