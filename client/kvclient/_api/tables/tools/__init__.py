"""Tables as their stored declarations describe them, for tools without a model, such as the CLI.

A tool maintains every declared index, and completes only those that it names. These modules exist
only for asyncio.
"""
