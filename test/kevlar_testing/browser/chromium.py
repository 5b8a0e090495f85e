"""Debian's Chromium, driven by its own chromedriver: the few calls of the WebDriver protocol that the tests need."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import httpx

#: Timeout of one WebDriver call, in seconds.
CALL_TIMEOUT = 20.0
START_TIMEOUT = 20.0
FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    # The dashboard is served on localhost, so the browser must not resolve any other host.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)
BROWSERS = ("chromium", "chromium-browser", "google-chrome")


def why_not() -> str | None:
    """Return the reason to skip browser tests, or None if Chromium is installed."""
    if not any(shutil.which(name) for name in BROWSERS) or not shutil.which("chromedriver"):
        return "no Chromium (Debian: apt-get install chromium chromium-driver)"
    return None


class Page:
    """A browser window. The context manager always stops the browser and its driver on exit."""

    def __init__(self, directory: Path, port: int, width: int = 1200, height: int = 1000) -> None:
        """``directory`` holds the browser profile and the log. ``port`` is a free port for chromedriver."""
        self._directory = directory
        self._port = port
        self._size = (width, height)
        self._session = ""

    def __enter__(self) -> Page:
        self._log = (self._directory / "chromedriver.log").open("wb")
        environment = {**os.environ, "HOME": str(self._directory), "TMPDIR": str(self._directory)}
        command = ["chromedriver", f"--port={self._port}"]
        # A separate process group, so that the browser can be killed even after its driver has crashed.
        self._driver = subprocess.Popen(
            command, stdout=self._log, stderr=subprocess.STDOUT, env=environment, start_new_session=True
        )
        try:
            self._client = httpx.Client(base_url=f"http://127.0.0.1:{self._port}", timeout=CALL_TIMEOUT)
            self._open()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(Exception):
            if self._session:
                self._client.delete(self._session, timeout=5)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._driver.pid, signal.SIGKILL)
        self._driver.wait()
        self._log.close()

    def _open(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            with contextlib.suppress(httpx.HTTPError):
                if self._client.get("/status").json()["value"]["ready"]:
                    break
            assert time.monotonic() < deadline and self._driver.poll() is None, "chromedriver does not start"
            time.sleep(0.05)
        width, height = self._size
        binary = next(path for name in BROWSERS if (path := shutil.which(name)))
        flags = [*FLAGS, f"--user-data-dir={self._directory / 'profile'}", f"--window-size={width},{height}"]
        capabilities = {
            "goog:chromeOptions": {"binary": binary, "args": flags},
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        # The first start of a browser is slow on a busy machine.
        answer = self._client.post("/session", json={"capabilities": {"alwaysMatch": capabilities}}, timeout=60).json()
        assert "sessionId" in answer["value"], answer
        self._session = f"/session/{answer['value']['sessionId']}"

    def _call(self, path: str, body: dict[str, Any] | None = None) -> Any:
        url = self._session + path
        response = self._client.get(url) if body is None else self._client.post(url, json=body)
        value = response.json()["value"]
        assert response.status_code == 200, value
        return value

    def _devtools(self, command: str, **params: Any) -> Any:
        return self._call("/goog/cdp/execute", {"cmd": command, "params": params})

    def go(self, url: str) -> None:
        self._call("/url", {"url": url})

    def js(self, expression: str, *arguments: Any) -> Any:
        """Evaluate a JavaScript expression, which can refer to ``arguments[0]`` and so on."""
        return self._call("/execute/sync", {"script": f"return {expression}", "args": list(arguments)})

    def text(self, selector: str) -> str:
        return self.js("document.querySelector(arguments[0])?.innerText ?? ''", selector)

    def wait(self, expression: str, timeout: float = 30.0) -> Any:
        """Wait until the JavaScript expression is truthy. On a timeout, fail with the text of the page."""
        deadline = time.monotonic() + timeout
        while not (value := self.js(expression)):
            if time.monotonic() > deadline:
                raise AssertionError(f"not within {timeout:g} s: {expression}\n{self.text('body')}")
            time.sleep(0.1)
        return value

    def size(self, width: int, height: int) -> None:
        """Set the viewport size. A headless window itself cannot be as narrow as a phone screen."""
        self._devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )

    def dark(self, dark: bool) -> None:
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._devtools("Emulation.setEmulatedMedia", features=[scheme])

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self._call("/screenshot")))

    def problems(self) -> list[str]:
        """Return the console errors and warnings since the last call: script, network and CSP errors."""
        entries = self._call("/se/log", {"type": "browser"})
        return [f"{entry['level']}: {entry['message']}" for entry in entries if entry["level"] in ("SEVERE", "WARNING")]
