"""Runs a procedure at a key's *home*, which is its first reachable replica.

A home keeps what makes a queue fast, such as its length and where its first item is. That memory
only saves time, so two homes at once are safe.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from kvnode.runtime.redis.replies import Reply
from kvnode.runtime.redis.session import Session, node_session
from kvnode.runtime.redis.steps import Steps, as_node

Procedure = Callable[[Session, bytes, list[bytes]], Steps[Reply]]
"""Gets a session of the home node that has all rights, the key, and further arguments.

Its reply consists of bytes, integers, None and lists of these. It may raise CommandError.
"""
ProcedureT = TypeVar("ProcedureT", bound=Procedure)

PROCEDURES: Final[dict[str, Procedure]] = {}


def home_procedure(procedure: ProcedureT) -> ProcedureT:
    """Register a function for `call_home`. Nodes know it by its name, which must not change."""
    assert procedure.__name__ not in PROCEDURES, f"{procedure.__name__} is defined twice"
    PROCEDURES[procedure.__name__] = procedure
    return procedure


def call_home(
    session: Session, key: bytes, procedure: Procedure, arguments: list[bytes]
) -> Steps[Reply]:
    """Run a procedure at a key's home. The caller has checked its user's rights.

    Raises:
        CommandError: The procedure raised it, or no home has answered.
    """
    return as_node(procedure(node_session(session.host, session.keyspace), key, arguments))
