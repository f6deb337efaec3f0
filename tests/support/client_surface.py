"""Prints the public names and signatures of the importable kvclient as JSON.

It runs as a script, so that it can describe a released version in a separate process.
"""

import dataclasses
import inspect
import json

import kvclient

PROTOCOLS = {
    *("__enter__", "__exit__", "__aenter__", "__aexit__", "__iter__", "__aiter__"),
    *("__getitem__", "__setitem__", "__delitem__", "__contains__"),
}


def describe(member):
    """Return the kind of a class member and, for a function, its parameters."""
    if not inspect.isfunction(member):
        return {"kind": "attribute", "parameters": []}
    parameters = [
        [each.name, each.kind.name, _default(each.default)]
        for each in inspect.signature(member).parameters.values()
    ]
    kind = "coroutine" if inspect.iscoroutinefunction(member) else "function"
    return {"kind": kind, "parameters": parameters}


def _default(value):
    if value is inspect.Parameter.empty:
        return None
    if type(value) is object:
        return "sentinel"  # Its repr is an address, which differs between processes.
    # The fields of a default such as Bounds() are compared with its own class.
    return type(value).__name__ if dataclasses.is_dataclass(value) else repr(value)


def surface():
    """Return a description of every public member, by its qualified name."""
    found = {}
    for name in kvclient.__all__:
        cls = getattr(kvclient, name)
        for base in cls.__mro__:
            if base.__name__ in kvclient.__all__:
                found[f"{name} is a {base.__name__}"] = describe(None)
        for member, value in inspect.getmembers(cls):
            is_own = any(
                member in vars(base) for base in cls.__mro__ if base.__module__.startswith("kv")
            )
            if is_own and (not member.startswith("_") or member in {*PROTOCOLS, "__init__"}):
                found[f"{name}.{member}"] = describe(value)
    return found


if __name__ == "__main__":
    print(json.dumps(surface()))
