"""The load generator: chooses operations and keys, schedules them, and records the results.

`kvnode bench` runs it against any cluster, and bench/ in the repository runs it against several
stores. It runs in its own processes and uses only a store's client, through `store.StoreDriver`.
Its overhead is 2 to 3 µs per operation.

YCSB itself is not used, because a Java binding would measure a different client from the one that
applications use. Arrivals are evenly spaced, as in wrk2. Poisson arrivals would model independent
users better, but even spacing shows a stall more clearly.
"""
