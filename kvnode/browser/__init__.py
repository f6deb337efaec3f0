"""The data of the web UI's key browser. See docs/use/key-browser.md.

Each view is a generator of kvnode.redis.procedures that makes ordinary reads and scans as its
caller. The executor therefore checks the same rights as for any other client. Only the overview's
key counts are read as the node, because the overview needs the right to read everything.
"""
