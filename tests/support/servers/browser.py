"""Controls the system's Chromium through its chromedriver, without downloading anything."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT, until

pytest.importorskip("selenium", reason="selenium is not installed; run `make setup`")

from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

__all__ = [
    "OVERFLOWING",
    "By",
    "Keys",
    "Page",
    "chromium",
    "errors",
    "needs_chromium",
    "save_screenshot",
    "set_color_scheme",
    "size",
    "webdriver",
]

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
needs_chromium = pytest.mark.skipif(
    not (CHROMIUM and DRIVER),
    reason="Chromium is not installed; run `apt install chromium chromium-driver`",
)
# The visible elements that extend beyond the screen, or that cut off their content horizontally.
OVERFLOWING = """
const screenWidth = document.documentElement.clientWidth;
return [...document.querySelectorAll("header *, main *")]
  .filter(e => e.checkVisibility() && !e.closest("h1, svg, .uplot"))
  .filter(e => e.getBoundingClientRect().right > screenWidth + 1 ||
    (getComputedStyle(e).overflowX !== "visible" && e.scrollWidth > e.clientWidth + 1))
  .map(e => e.outerHTML.slice(0, 100));
"""


class Page:
    """Reads and clicks elements.

    Each is found and used in one script, because the page can replace it at any time.
    """

    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver

    def text(self, selector: str) -> str:
        seen = "[...document.querySelectorAll(arguments[0])].filter(e => e.checkVisibility())"
        return self.driver.execute_script(
            f"return {seen}.map(e => e.innerText).join(' ')", selector
        )

    def shows(self, selector: str, text: str, within: float = TIMEOUT) -> None:
        until(
            lambda: text in self.text(selector),
            f"{text!r} in {selector}: {self.text(selector)!r}",
            within,
            every=0.2,
        )

    def click(self, selector: str) -> None:
        script = "const e = document.querySelector(arguments[0]); e?.click(); return !!e"
        until(lambda: self.driver.execute_script(script, selector), selector, 120.0, every=0.2)


@contextlib.contextmanager
def chromium() -> Iterator[webdriver.Chrome]:
    """Yield a headless browser. Its console output is available through `errors`."""
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    for flag in (
        "--headless=new",
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--disable-gpu",
        "--hide-scrollbars",
        "--force-prefers-reduced-motion",  # Animations are expensive without a GPU.
    ):
        options.add_argument(flag)
    options.add_argument("--window-size=1280,1000")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(
        options=options, service=webdriver.ChromeService(executable_path=str(DRIVER))
    )
    try:
        yield driver
    finally:
        driver.quit()


def set_color_scheme(driver: webdriver.Chrome, *, dark: bool) -> None:
    """Set the browser's preferred color scheme to dark or light."""
    scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
    driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})


def size(driver: webdriver.Chrome, width: int, height: int) -> None:
    """Emulate a screen of the given size. Widths below 600 pixels emulate a mobile device."""
    metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)


def errors(driver: webdriver.Chrome) -> list[str]:
    """Return the errors in the browser's console."""
    return [entry["message"] for entry in driver.get_log("browser") if entry["level"] == "SEVERE"]


def save_screenshot(driver: webdriver.Chrome, name: str) -> None:
    """Save a screenshot for the documentation if `REKNIT_SCREENSHOTS` is set to a directory."""
    if directory := os.environ.get("REKNIT_SCREENSHOTS"):
        driver.save_screenshot(str(Path(directory) / f"{name}.png"))
