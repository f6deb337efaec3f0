"""The steps that a command yields to use the store, and the driver that performs them."""
