"""What involves the other nodes: discovery, keyspace changes and published messages."""
