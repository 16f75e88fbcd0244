"""Debian's Chromium, driven by its own driver; nothing is downloaded."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium", reason="the browser is driven by selenium, which is not installed: make setup")

from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

__all__ = ["By", "Keys", "chromium", "errors", "keep", "look", "needs_chromium", "size", "webdriver"]

CHROMIUM, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
needs_chromium = pytest.mark.skipif(
    not (CHROMIUM and DRIVER), reason="there is no Chromium here: apt install chromium chromium-driver"
)


@contextlib.contextmanager
def chromium(width: int = 1280, height: int = 1000, *, dark: bool = False) -> Iterator[webdriver.Chrome]:
    """A window of this size; its console is kept for `errors`."""
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    for flag in ("--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--hide-scrollbars"):
        options.add_argument(flag)
    options.add_argument(f"--window-size={width},{height}")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=webdriver.ChromeService(executable_path=str(DRIVER)))
    try:
        if dark:
            look(driver, dark=True)
        yield driver
    finally:
        driver.quit()


def look(driver: webdriver.Chrome, *, dark: bool) -> None:
    """Prefer dark or light colours from now on."""
    scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
    driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})


def size(driver: webdriver.Chrome, width: int, height: int) -> None:
    """Be a screen of this size, a telephone's for instance."""
    metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)


def errors(driver: webdriver.Chrome) -> list[str]:
    """What the page's scripts complained of."""
    return [entry["message"] for entry in driver.get_log("browser") if entry["level"] == "SEVERE"]


def keep(driver: webdriver.Chrome, name: str) -> None:
    """Save a screenshot for the documentation, if `REKNIT_SCREENSHOTS` names a folder."""
    if folder := os.environ.get("REKNIT_SCREENSHOTS"):
        driver.save_screenshot(str(Path(folder) / f"{name}.png"))
