"""The classes that applications use: clients, keyspaces, collections and typed views."""
