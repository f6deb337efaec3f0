"""What a connection and a node remember between commands."""
