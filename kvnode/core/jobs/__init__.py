"""The work that a node does on its own initiative. `background` creates all of it."""
