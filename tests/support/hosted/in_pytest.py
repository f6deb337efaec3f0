"""Tests for pytest-asyncio, which gives each of them a new event loop."""

import application


async def test_first_loop():
    await application.async_db.put("loop", b"first")


async def test_second_loop():
    await application.async_job()


async def test_third_loop():
    assert await application.async_db.get("loop") == b"first"
