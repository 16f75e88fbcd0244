"""What the dashboard of a real job reveals without a token, with the view token, and with the
access token.
"""

from __future__ import annotations

import os
import signal
from urllib.parse import urljoin

import httpx

from harness.processes import service_process
from harness.sandbox import Sandbox
from harness.state_directory import dashboard_token
from harness.waiting import TIMEOUT, until
from support.servers.browser import By, Keys, Page, chromium, needs_chromium

SCRIPT = """
import os, signal, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    raise OSError(sys.argv[1])
print("restarted", flush=True)
signal.pause()
"""
SECRET = "hunter2"


def assert_closed(url: str) -> None:
    for path, code in {
        "/stream": 401,
        "/report": 401,
        "/": 200,
        "/metrics": 200,
        "/livez": 200,
    }.items():
        response = httpx.get(urljoin(url, path), timeout=TIMEOUT, trust_env=False)
        assert response.status_code == code, path
        assert SECRET not in response.text


@needs_chromium
def test_view_token_shows_the_job_and_only_the_access_token_controls_it(
    sandbox: Sandbox,
) -> None:
    command = (
        "run",
        "--max-restarts=1",
        "--job=t",
        str(sandbox.script("train.py", SCRIPT)),
        SECRET,
    )
    run = sandbox.start(*command)
    run.until("http://")
    (url,) = sandbox.call("dashboard").out
    token = dashboard_token(sandbox.home, "t")
    assert "#token=" not in run.shown
    with chromium() as driver:
        page = Page(driver)
        driver.get(url.partition("#")[0])
        page.shows("#dialog", "token")
        driver.get(url)  # Only the fragment changes.
        page.shows("#incidents td", SECRET)
        assert_closed(url)
        assert driver.get_cookies() == []
        assert token not in f"{run.shown} {sandbox.processes()}"

        (monitor,) = sandbox.pids(service_process("monitor"))
        os.kill(monitor, signal.SIGKILL)
        page.shows("#connection", "Reconnecting")
        until(lambda: not page.text("#connection"), "the page to reconnect", TIMEOUT, 0.1)

        page.click("#actions button.danger")
        page.click("#dialog button.main")
        for prompt, entered in (("only permits viewing", "wrong"), ("rejected", token)):
            page.shows("#dialog", prompt)
            driver.find_element(By.NAME, "token").send_keys(entered, Keys.ENTER)
        assert run.wait() == 143, run.shown

        finished = sandbox.start("dashboard")
        finished.until("http://")
        assert_closed(finished.out[0])
        driver.get(finished.out[0])
        page.shows("#state", "stopped")

    again = sandbox.start(*command)
    again.until("http://")
    assert dashboard_token(sandbox.home, "t") != token
