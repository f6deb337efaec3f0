"""The store's decision logic, which has no I/O, clocks, threads or randomness of its own.

The caller passes in the time, random numbers and stored records. An import contract and
tests/tooling/test_house.py ensure that this package never imports asyncio, grpc, os, time,
threading, random or logging.
"""
