"""Tables: records with secondary indexes. docs/internals/indexes.md explains the protocol."""
