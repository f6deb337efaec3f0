"""Background services: their interface, their registry, and the handling of their exceptions."""
