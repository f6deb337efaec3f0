"""The data of the web UI's key browser. See docs/use/key-browser.md.

Each view is a generator of kvnode.redis.procedures that makes ordinary reads and scans as its
caller. The executor therefore checks the same rights as for any other client.
"""
