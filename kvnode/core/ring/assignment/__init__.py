"""How copies are dealt: evenly, across racks, and so that little moves."""
