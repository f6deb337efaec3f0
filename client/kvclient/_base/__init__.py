"""Small value types and utilities that every other layer of the client uses."""
