"""A cluster on a private network, operated by a script that looks only at `/ready`."""
