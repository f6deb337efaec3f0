"""How commands find keys, and read, store and rewrite their values."""
