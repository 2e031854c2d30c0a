"""A real Chromium for tests of the dashboard, and a plain HTTP client for its server.

Both programs are the system's own. Neither selenium nor Chromium downloads or reports anything.
"""

from __future__ import annotations

import http.client
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import urlsplit

from tests.support.needs import need

_CHROMIUM_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
    "--window-size=1280,900",
)


class Reply(NamedTuple):
    """What a server has answered."""

    status: int
    headers: Mapping[str, str]
    text: str


def request(url: str, method: str = "GET", headers: Mapping[str, str] | None = None) -> Reply:
    """Send one request as it is: through no proxy, and without following a redirect."""
    parts = urlsplit(url)
    target = f"{parts.path}?{parts.query}" if parts.query else parts.path
    with closing(http.client.HTTPConnection(parts.netloc, timeout=40)) as connection:
        connection.request(method, target, headers=dict(headers or {}))
        response = connection.getresponse()
        return Reply(response.status, dict(response.getheaders()), response.read().decode())


class Browser:
    """One tab. Elements are named by CSS selectors."""

    def __init__(self, driver: Any) -> None:
        self.driver = driver

    def open(self, url: str) -> None:
        self.driver.get(url)

    def read(self, selector: str, attribute: str = "innerText") -> list[Any]:
        """Return a property of each matching element. One script reads all, so none goes stale."""
        script = "return [...document.querySelectorAll(arguments[0])].map(e => e[arguments[1]])"
        return self.driver.execute_script(script, selector, attribute)

    def wait_until(self, condition: Callable[[], object], what: str, timeout: float = 45) -> None:
        deadline = time.monotonic() + timeout
        while not condition():
            if time.monotonic() > deadline:
                page = self.read("body")[0]
                raise AssertionError(f"waited in vain for {what}\n{page}\n{self.list_errors()}")
            time.sleep(0.1)

    def wait_for_text(self, selector: str, text: str) -> None:
        self.wait_until(lambda: text in "\n".join(self.read(selector)), f"{text!r} in {selector}")

    def click(self, selector: str) -> None:
        self.driver.find_element("css selector", selector).click()

    def type(self, selector: str, text: str) -> None:
        """Replace the text of a field, and press Enter."""
        field = self.driver.find_element("css selector", selector)
        field.clear()
        field.send_keys(text + "\n")

    def scroll(self, selector: str, top: int) -> None:
        script = "document.querySelector(arguments[0]).scrollTop = arguments[1]"
        self.driver.execute_script(script, selector, top)

    def point_at(self, selector: str) -> None:
        """Move the pointer to the middle of an element."""
        from selenium.webdriver import ActionChains

        element = self.driver.find_element("css selector", selector)
        ActionChains(self.driver).move_to_element(element).perform()

    def drag(self, selector: str, right: int) -> None:
        """Drag the pointer across the middle of an element, by so many pixels."""
        from selenium.webdriver import ActionChains

        element = self.driver.find_element("css selector", selector)
        actions = ActionChains(self.driver).move_to_element_with_offset(element, -right // 2, 0)
        actions.click_and_hold().move_by_offset(right, 0).release().perform()

    def record_canvas_texts(self) -> Callable[[], set[str]]:
        """Return a function that gives the texts which canvases have drawn since now."""
        self.driver.execute_script("""
            const { fillText } = CanvasRenderingContext2D.prototype;
            window.labels = [];
            CanvasRenderingContext2D.prototype.fillText = function (text, ...place) {
              labels.push(text);
              fillText.call(this, text, ...place);
            };
        """)
        return lambda: set(self.driver.execute_script("return labels"))

    def press(self, *keys: str) -> None:
        """Press keys by their characters, or by selenium's names for them, such as "TAB"."""
        from selenium.webdriver import ActionChains, Keys

        ActionChains(self.driver).send_keys(*(getattr(Keys, key, key) for key in keys)).perform()

    def focus(self, selector: str) -> None:
        self.driver.execute_script("document.querySelector(arguments[0]).focus()", selector)

    def touch(self, selector: str, *strokes: tuple[float, float]) -> None:
        """Move fingers across an element. Each stroke's start and end are shares of its width."""
        script = """
            const element = document.querySelector(arguments[0]);
            element.scrollIntoView({ block: "center" });
            return element.getBoundingClientRect();
        """
        box = self.driver.execute_script(script, selector)

        def send(kind: str, shares: list[float]) -> None:
            y = box["y"] + box["height"] / 2
            points = [
                {"id": finger, "x": box["x"] + share * box["width"], "y": y}
                for finger, share in enumerate(shares)
            ]
            event = {"type": kind, "touchPoints": points}
            self.driver.execute_cdp_cmd("Input.dispatchTouchEvent", event)

        send("touchStart", [start for start, _ in strokes])
        send("touchMove", [end for _, end in strokes])
        send("touchEnd", [])

    @contextmanager
    def resize(self, width: int, height: int) -> Iterator[None]:
        """Give the page this size during the block."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

    def wait_until_in_view(self, selector: str) -> None:
        script = """
            const box = document.querySelector(arguments[0])?.getBoundingClientRect();
            return box !== undefined && box.top >= 0 && box.bottom <= innerHeight;
        """
        self.wait_until(lambda: self.driver.execute_script(script, selector), f"{selector} in view")

    @contextmanager
    def hide_tab(self) -> Iterator[None]:
        """Have another tab in front during the block."""
        tab = self.driver.current_window_handle
        self.driver.switch_to.new_window("tab")
        try:
            yield
        finally:
            self.driver.close()
            self.driver.switch_to.window(tab)

    def get_focused_worker(self) -> str | None:
        return self.driver.execute_script("return document.activeElement.dataset.worker")

    def set_color_scheme(self, scheme: str) -> None:
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def list_errors(self) -> list[str]:
        """Return the errors of scripts, requests and the security policy since the last call."""
        entries = self.driver.get_log("browser")
        return [entry["message"] for entry in entries if entry["level"] == "SEVERE"]

    def save_screenshot(self, path: Path | str) -> None:
        self.driver.save_screenshot(str(path))


@contextmanager
def open_browser() -> Iterator[Browser]:
    """Start Chromium with a new profile, and end it after the block."""
    from selenium import webdriver

    chromium = shutil.which("chromium")
    chromedriver = shutil.which("chromedriver")
    need(chromium and chromedriver, "chromium and chromedriver")
    offline = {"SE_OFFLINE": "true", "SE_AVOID_STATS": "true"}
    with tempfile.TemporaryDirectory(dir="/tmp") as home, mock.patch.dict(os.environ, offline):
        options = webdriver.ChromeOptions()
        options.binary_location = chromium
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        for flag in (*_CHROMIUM_FLAGS, f"--user-data-dir={home}/profile"):
            options.add_argument(flag)
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")  # Chromium's sandbox refuses to run as root.
        env = {**os.environ, "HOME": home, "TMPDIR": home, "XDG_RUNTIME_DIR": home}
        service = webdriver.ChromeService(executable_path=chromedriver, env=env)
        with webdriver.Chrome(options=options, service=service) as driver:
            yield Browser(driver)
