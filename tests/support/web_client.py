"""FastAPI's test client, without the warning that its import gives about httpx."""

import warnings

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "Using `httpx`")
    from fastapi.testclient import TestClient

__all__ = ["TestClient"]
