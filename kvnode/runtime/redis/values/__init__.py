"""How the string commands read, store and rewrite the values of keys."""
