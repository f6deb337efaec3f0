"""The value types. Each version carries a `type_tag`, and `table` maps it to the type's rules.

To add a type, subclass `base.Crdt` in a new module of this package and add a row to `table.TYPES`.
"""
