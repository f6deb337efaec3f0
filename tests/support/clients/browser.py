"""A real browser for tests: headless Chromium, driven through a pipe.

This module implements as much of the Chrome DevTools Protocol as the tests need, with one request
in flight at a time (https://chromedevtools.github.io/devtools-protocol/). The browser's processes
are killed when the `with` block ends. `BROWSER` is None if Chromium is not installed; on Debian,
install the package `chromium`.
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Self

BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser"))), None)
PICTURES = os.environ.get("KVNODE_PICTURES")
_FLAGS = (
    "--headless=new", "--remote-debugging-pipe", "--disable-quic", "--disable-gpu", "--mute-audio",
    "--disable-dev-shm-usage", "--disable-background-networking", "--disable-component-update",
    "--no-first-run", "--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip
if os.geteuid() == 0:
    _FLAGS += ("--no-sandbox",)  # Chromium refuses to run its sandbox as root.
_START = """
import os, sys
commands, replies, *command = sys.argv[1:]
os.dup2(int(commands), 3)
os.dup2(int(replies), 4)
os.execv(command[0], command)
"""
"""Starts Chromium, which reads commands from file descriptor 3 and writes replies to 4."""


class Browser:
    """A Chromium process with a single tab and a temporary profile."""

    def __init__(self) -> None:
        self._profile = tempfile.TemporaryDirectory(prefix="kvbrowser-", ignore_cleanup_errors=True)
        commands, self._out = os.pipe()
        self._in, replies = os.pipe()
        # Move both ends above 4, so that duplicating one onto 3 or 4 cannot overwrite the other.
        ends = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (commands, replies)]
        command = [sys.executable, "-c", _START, *map(str, ends), BROWSER, *_FLAGS]
        command += [f"--user-data-dir={self._profile.name}", "about:blank"]
        self._process = subprocess.Popen(
            command,
            pass_fds=ends,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        for end in (commands, replies, *ends):
            os.close(end)
        self._buffer = b""
        self._number = 0
        self._session = ""
        self._has_navigated = False
        self.errors: list[str] = []
        """Uncaught exceptions and console errors of the page."""

    def __enter__(self) -> Self:
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for part in ("Page", "Runtime", "Log"):
            self.call(f"{part}.enable")
        return self

    def __exit__(self, *how: object) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)  # The group includes the renderers.
        self._process.wait(10)
        os.close(self._in)
        os.close(self._out)
        self._profile.cleanup()

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a DevTools command and return its result."""
        self._number += 1
        request: dict[str, Any] = {"id": self._number, "method": method, "params": params}
        if self._session:
            request["sessionId"] = self._session
        os.write(self._out, json.dumps(request).encode() + b"\0")
        while True:
            message = self._receive()
            if message.get("id") == self._number:
                assert "error" not in message, message
                return message["result"]
            self._handle_event(message)

    def show(self, url: str, *, width: int = 1280, height: int = 900, dark: bool = False) -> None:
        """Open a URL in a viewport of the given size."""
        self.set_viewport(width=width, height=height, dark=dark)
        self._has_navigated = False
        self.call("Page.navigate", url=url)
        # A script that is evaluated while the document is being replaced fails.
        while not self._has_navigated:
            self._handle_event(self._receive())

    def set_viewport(self, *, width: int, height: int = 900, dark: bool = False) -> None:
        """Set the viewport's size and colour scheme."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        message = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in message, message
        return message["result"].get("value")

    def until(self, script: str, within_s: float = 40) -> None:
        """Wait until a JavaScript expression is true. An exception counts as false."""
        ends_at = time.monotonic() + within_s
        guarded = f"(() => {{ try {{ return Boolean({script}) }} catch {{ return false }} }})()"
        while not self.run(guarded):
            assert time.monotonic() < ends_at, (
                f"still false after {within_s} s: {script}\n{self.run('document.body?.innerText')}"
            )
            time.sleep(0.1)

    def press(self, key: str) -> None:
        """Press a key."""
        text = {"Enter": "\r"}.get(key, "")
        for kind in ("keyDown", "keyUp"):
            code = {"Tab": 9, "Enter": 13}[key]
            self.call(
                "Input.dispatchKeyEvent", type=kind, key=key, text=text, windowsVirtualKeyCode=code
            )

    def screenshot(self, file: Path) -> None:
        """Save a screenshot of the whole page as a PNG file."""
        message = self.call("Page.captureScreenshot", captureBeyondViewport=True, format="png")
        file.write_bytes(base64.b64decode(message["data"]))

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            more = os.read(self._in, 1 << 16)
            assert more, "the browser has exited"
            self._buffer += more
        message, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(message)

    def _handle_event(self, event: dict[str, Any]) -> None:
        if event.get("method") == "Page.frameNavigated":
            self._has_navigated |= event["params"]["frame"]["url"] != "about:blank"
        elif event.get("method") == "Runtime.exceptionThrown":
            self.errors.append(str(event["params"]["exceptionDetails"]))
        elif event.get("method") == "Log.entryAdded":
            entry = event["params"]["entry"]
            if entry["source"] != "network":  # A busy node may respond with 503.
                self.errors.append(str(entry["text"]))


def save_screenshots(browser: Browser, name: str) -> None:
    """Save screenshots at desktop and phone width, in the light and the dark colour scheme."""
    if PICTURES is None:
        return
    for width in (1280, 390):
        for dark in (False, True):
            browser.set_viewport(width=width, dark=dark)
            height = browser.run("document.documentElement.scrollHeight")
            browser.set_viewport(width=width, height=height, dark=dark)
            browser.screenshot(Path(PICTURES) / f"{name}-{width}{'-dark' if dark else ''}.png")
    browser.set_viewport(width=1280)
