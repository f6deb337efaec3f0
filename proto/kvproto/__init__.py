"""The wire protocol and formats that nodes and clients share: .proto files, generated code and
helpers.

Importing this package imports no submodule, so a client pays only for what it uses.
"""
