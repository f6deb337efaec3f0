"""The table of Redis commands. Dispatch, COMMAND and the compatibility page all read it.

A command is one function with the `command` decorator, in kvnode.redis.commands.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, Flag, auto
from functools import wraps
from typing import Final, NamedTuple, TypeVar, cast

from kvnode.core.ring.rights import Role
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.arguments import integer_or_none
from kvnode.redis.protocol.replies import Reply
from kvnode.redis.state.session import Session
from kvnode.redis.values.access import for_writer

Handler = Callable[[Session, list[bytes]], Reply | Steps[Reply]]
"""Gets all arguments, beginning with the command's name. It may be a generator function."""
HandlerT = TypeVar("HandlerT", bound=Handler)


class Order(Enum):
    """Which other commands may use a command's keys at the same time.

    This applies to all connections and within a pipeline (kvnode.redis.execution.latch_modes).
    """

    READ = auto()
    """Other reads."""
    ADD = auto()
    """The increments of the same node, which its executor keeps in order."""
    PUT = auto()
    """The puts of the same node's other connections, if that node is a replica of the key."""
    MEMBERS = auto()
    """The same command on other members (`Command.members`)."""
    WRITE = auto()
    """None."""
    PUSH = auto()
    """The same command, which the list's home keeps in order.

    In a pipeline it runs alone, but is joined with the same command on the same key if that
    directly precedes it. The arguments after the key must be items, and the reply the length.
    """
    POP = auto()
    """The same command, which the list's home keeps in order. In a pipeline it runs alone."""
    ALONE = auto()
    """None, unless both only read.

    In a pipeline it begins after all earlier commands have ended, and ends before later ones.
    """


class Availability(Enum):
    """What a command needs during a network partition. The values appear in the manual."""

    LOCAL = "Always answered."
    READ = "Needs r replicas, as a get does."
    WRITE = "Works on both sides, as a put does. The later write wins."
    READ_AND_WRITE = "Needs r replicas. The later write wins."
    COUNTER = "Works on both sides, and the increments add up."
    MERGE = "Works on both sides, wherever one replica and a write quorum are reachable."
    MAJORITY = "Needs a majority of the key's replicas."
    ALL_PARTITIONS = "Needs r replicas of every partition."
    MEMBERS = "Needs a majority of the cluster's nodes."
    REACHABLE = "Reaches only the nodes on its own side."
    AS_QUEUED = (
        "As each of the queued commands. If a write fails for lack of replicas, none is made."
    )


class Allowed(Flag):
    """The special states of a connection in which a command runs."""

    NORMALLY = 0
    BEFORE_AUTH = auto()
    IN_MULTI = auto()
    """The command runs at once after MULTI, and is not queued."""
    WHILE_SUBSCRIBED = auto()


class Keys(NamedTuple):
    """The positions of a command's keys among its arguments, as COMMAND reports them."""

    first: int = 0
    last: int = 0
    """The position of the last key, or -1 for the last argument."""
    step: int = 0
    find: Callable[[list[bytes]], list[bytes]] | None = None
    """Returns the keys if other arguments decide where they are. It must not raise."""
    count_at: int = 0
    """With `find`, the position of the number of keys, which follow it."""
    keyword: str = ""
    """With `find`, the word after which the first half of the arguments are keys."""

    def of(self, arguments: list[bytes]) -> list[bytes]:
        """Return the keys among a command's arguments."""
        if self.find is not None:
            return self.find(arguments)
        return arguments[self.first : self.last + 1 or None : self.step] if self.first else []


def counted_keys(at: int, *, with_first: bool = False) -> Keys:
    """Return the keys that follow their number at position `at`, and perhaps the first argument."""

    def find(arguments: list[bytes]) -> list[bytes]:
        count = max(0, integer_or_none(arguments[at]) or 0) if at < len(arguments) else 0
        return arguments[1 : 1 + with_first] + arguments[at + 1 : at + 1 + count]

    return Keys(1, 1, 1, find, at) if with_first else Keys(find=find, count_at=at)


NO_KEYS: Final = Keys()
ONE_KEY: Final = Keys(1, 1, 1)
TWO_KEYS: Final = Keys(1, 2, 1)
ALL_KEYS: Final = Keys(1, -1, 1)
KEYS_AND_VALUES: Final = Keys(1, -1, 2)

Roles = tuple[Role, ...]


class KeyRoles(NamedTuple):
    """The roles that the caller needs for a command's first key, and for each of its other keys."""

    first: Roles
    others: Roles


READS: Final = (Role.READ,)
WRITES: Final = (Role.WRITE,)
READS_AND_WRITES: Final = (Role.WRITE, Role.READ)
STORES: Final = KeyRoles(WRITES, READS)
COPIES: Final = KeyRoles(READS, WRITES)
MOVES: Final = KeyRoles(READS_AND_WRITES, WRITES)


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A row of the table."""

    name: str
    """The name in capitals. That of a subcommand has two words, such as "CLIENT ID"."""
    handler: Handler
    arity: int
    """The number of arguments, including the name. A negative number is a minimum."""
    keys: Keys
    channels: Keys
    """The positions of shard channels, by which cluster clients route as they do by keys."""
    key_roles: KeyRoles
    roles: Roles
    """The roles that the caller always needs for at least one key."""
    is_metadata: bool
    """Whether a read returns only existence, a type or a size, so that either role is enough."""
    reads_if: Callable[[list[bytes]], bool] | None
    """Returns whether the options of a write need the read role too. It must not raise."""
    is_run_if: Callable[[list[bytes]], bool] | None
    """Returns whether it decides on several members, and so must run as a transaction does."""
    database: Callable[[list[bytes]], bytes | None] | None
    """Returns the argument that names a database, in which any keys after the first one are."""
    check: Callable[[Session, list[bytes]], None] | None
    """Raises `Denied` if the caller lacks a right that concerns no key. It has no other effect."""
    order: Order | Callable[[list[bytes]], Order]
    """A function of the arguments, if options change the order."""
    members: slice | Callable[[list[bytes]], list[bytes]] | None
    """With `Order.MEMBERS`, the arguments that name the written members, or a function of all."""
    allowed: Allowed
    availability: Availability
    differences: str
    """How the command differs from Redis in a healthy cluster, in full sentences for the manual."""

    @property
    def group(self) -> str:
        """The name of the module or package that defines the command, such as "strings"."""
        return self.handler.__module__.rpartition(".commands.")[2].partition(".")[0]

    @property
    def routing(self) -> Keys:
        """The positions of the arguments from which a cluster client computes the slot."""
        return self.channels if self.channels.first else self.keys

    def roles_with(self, arguments: list[bytes]) -> KeyRoles:
        """Return the roles that the caller needs with the options among these arguments."""
        if self.reads_if is not None and self.reads_if(arguments):
            return KeyRoles(READS_AND_WRITES, READS_AND_WRITES)
        return self.key_roles


COMMANDS: Final[dict[bytes, Command]] = {}
"""The commands without subcommands, by name."""
SUBCOMMANDS: Final[dict[bytes, dict[bytes, Command]]] = {}
"""The subcommands, by the name of their command and their own."""


def command(
    name: str,
    arity: int,
    *,
    keys: Keys = NO_KEYS,
    channels: Keys = NO_KEYS,
    roles: Roles | KeyRoles = (),
    is_metadata: bool = False,
    reads_if: Callable[[list[bytes]], bool] | None = None,
    is_run_if: Callable[[list[bytes]], bool] | None = None,
    database: Callable[[list[bytes]], bytes | None] | None = None,
    check: Callable[[Session, list[bytes]], None] | None = None,
    order: Order | Callable[[list[bytes]], Order] = Order.ALONE,
    members: slice | Callable[[list[bytes]], list[bytes]] | None = None,
    allowed: Allowed = Allowed.NORMALLY,
    availability: Availability = Availability.LOCAL,
    differences: str = "",
) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that adds a function to the table. `Command` describes the arguments."""
    key_roles = roles if isinstance(roles, KeyRoles) else KeyRoles(roles, roles)
    any_roles = tuple(dict.fromkeys(key_roles.first + key_roles.others))

    def add(handler: HandlerT) -> HandlerT:
        first, _, second = name.encode().partition(b" ")
        table = SUBCOMMANDS.setdefault(first, {}) if second else COMMANDS
        assert (second or first) not in table, f"{name} is defined twice"
        table[second or first] = Command(
            name=name, handler=_also_for_writers(handler, keys) if is_metadata else handler,
            arity=arity, keys=keys, roles=any_roles, order=order,
            key_roles=key_roles, reads_if=reads_if, database=database, check=check,
            channels=channels, is_metadata=is_metadata, is_run_if=is_run_if,
            members=members, allowed=allowed, availability=availability, differences=differences,
        )  # fmt: skip
        return handler

    return add


def _also_for_writers(handler: Handler, keys: Keys) -> Handler:
    """Return a handler whose reads also succeed for a caller that may only write the keys."""

    @wraps(handler)
    def run(session: Session, arguments: list[bytes]) -> Steps[Reply]:
        reads = cast("Steps[Reply]", handler(session, arguments))
        return for_writer(session, keys.of(arguments), reads)

    return run


def has_count_above_one(arguments: list[bytes]) -> bool:
    """Return whether a pop ends with a count that asks for several members."""
    return len(arguments) > 2 and (integer_or_none(arguments[-1]) or 0) > 1


def read_command(
    name: str, arity: int, differences: str = "", *, is_metadata: bool = False
) -> Callable[[HandlerT], HandlerT]:
    """Return the decorator for a command that only reads the key in its first argument."""
    return command(
        name, arity, keys=ONE_KEY, roles=READS, order=Order.READ, availability=Availability.READ,
        differences=differences, is_metadata=is_metadata,
    )  # fmt: skip


def all_commands() -> list[Command]:
    """Return all commands and subcommands, sorted by name."""
    nested = [each for table in SUBCOMMANDS.values() for each in table.values()]
    return sorted([*COMMANDS.values(), *nested], key=lambda each: each.name)
