"""The store's decision logic, which has no I/O, clocks, threads or randomness of its own.

Begin with `node`. `ring` says where a key lives, `requests` coordinates clients' operations,
`replica` stores them, and `jobs` repairs the replicas in the background.

The caller passes in the time, random numbers and stored records. An import contract and
tests/tooling/test_house.py ensure that this package never imports asyncio, grpc, os, time,
threading, random or logging.
"""
