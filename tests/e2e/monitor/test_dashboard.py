"""The dashboard in a browser: while a worker of a real job is killed, and from the event log after
the job.
"""

from __future__ import annotations

import os
import re
import signal

from harness.sandbox import Sandbox
from harness.state_directory import dashboard_token
from harness.waiting import until
from support.servers.browser import (
    OVERFLOWING,
    By,
    Keys,
    Page,
    chromium,
    errors,
    needs_chromium,
    save_screenshot,
    set_color_scheme,
    size,
)

SCRIPT = """
import time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
x = torch.randn(960, 16)
data = TensorDataset(x, (x[:, :1] * x[:, 1:2]).sin())
model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
error = torch.nn.functional.mse_loss
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=16, slots=6, epochs=100000, seed=0):
        for inputs, labels in step:
            time.sleep(0.03)
            outputs = model(inputs)
            step.log(mean_error=(outputs - labels).abs().mean(), inside=2.0)
            step.backward(error(outputs, labels))
        optimizer.step()
        reknit.log(outside=3.0)
        if step.ends_epoch and step.epoch % 5 == 0:
            test_loss = lambda batch: {"loss": error(model(batch[0]), batch[1])}
            ring.evaluate(data, test_loss, micro_batch=240, name="test")
        if ring.is_main_process and step.ends_epoch:
            print(f"epoch {step.epoch}: loss {step.loss:.5f}", flush=True)
"""
BUTTON_STAYS = """
const url = new URL("elements.js", document.querySelector("script[type=module]").src);
import(url).then(({ make, table }) => {
  const element = make("table");
  const button = figure => {
    table(element, [["figure", () => figure], ["", () => make("button")]], ["row"], name => name);
    return element.querySelector("button");
  };
  arguments[0](button("1") === button("2") && element.tBodies[0].textContent === "2");
});
"""
# The horizontal position of each timeline marker, or null for a marker that stands for several
# membership changes.
MARKER_POSITIONS = """
const markers = [...document.querySelectorAll("#marks button")];
return markers.map(marker => marker.dataset.count ? null : marker.offsetLeft);
"""


@needs_chromium
def test_dashboard_shows_and_controls_a_job_and_is_served_again_afterwards(
    sandbox: Sandbox,
) -> None:
    script = sandbox.script("train.py", SCRIPT)
    run = sandbox.start(
        "run", "--ring", "--job", "seen", "--node", "n", "--nproc-per-node", "3", str(script)
    )
    run.until("http://")
    address = re.search(r"(http://\S+)", run.shown)
    assert address is not None
    token = dashboard_token(sandbox.home, "seen")
    with chromium() as driver:
        page = Page(driver)
        driver.get(f"{address[1]}?job=seen#token={token}")
        page.shows("#stats", "samples/s")
        page.shows("#state", "running")
        assert token not in driver.current_url
        assert driver.find_elements(By.CSS_SELECTOR, "main > :first-child #alerts")
        page.shows("#metrics", "mean_error")
        page.shows("#metrics", "outside")
        until(
            lambda: (
                driver.execute_script("return performance.getEntriesByName('reknit update').length")
                > 20
            ),
            "updates",
            every=0.2,
        )

        assert driver.execute_async_script(BUTTON_STAYS), (
            "replacing a button would lose a click on it"
        )

        status = sandbox.json("status", "--job", "seen")
        metrics = status["progress"]["metrics"]
        assert (metrics["inside"], metrics["outside"]) == (2.0, 3.0)

        # A failure appears in the timeline, and a click opens its details.
        victim = next(w for w in status["workers"] if w["state"] == "active")
        os.kill(victim["pid"], signal.SIGKILL)
        page.click("#marks [data-kind=lost]")
        page.shows("#change", victim["worker"])
        page.shows("#change", "commit")
        page.shows("#incidents", "#1 failure")
        assert "resume" not in page.text("#incidents th")
        assert "slots" in page.text("#workers th")
        assert "generation" in page.text("#ring")
        save_screenshot(driver, "page")
        driver.find_element(By.TAG_NAME, "body").send_keys(Keys.ESCAPE)
        until(
            lambda: not driver.find_element(By.ID, "change").is_displayed(), "the details to close"
        )
        assert driver.execute_script("return document.activeElement.dataset.act") == "change", (
            "focus is restored"
        )

        # These actions need the token: reading a worker's output, saving, and stopping.
        page.click("#workers button[data-act=output]")
        page.shows("#output pre", "epoch")
        page.click("#actions button")
        page.shows("#dialog", "checkpoint")
        page.click("#dialog button.main")
        page.shows("#checkpoints", "step")
        set_color_scheme(driver, dark=True)
        save_screenshot(driver, "page-dark")

        # On a phone, no table is cut off, including the details of a membership change.
        page.click("#marks [data-kind=lost]")
        page.shows("#change", "commit")
        size(driver, 390, 844)
        until(
            lambda: driver.execute_script("return document.body.scrollWidth <= 390"),
            "the charts to shrink",
        )
        assert driver.execute_script(OVERFLOWING) == []
        save_screenshot(driver, "page-phone")
        assert errors(driver) == []  # After the stop, failed requests are expected.
        page.click("#actions button.danger")
        page.click("#dialog button.main")
        assert run.wait() == 143, run.shown

        # The job and its broker have exited. `reknit dashboard` serves the dashboard from the event
        # log.
        assert "reknit dashboard --job seen" in run.shown
        again = sandbox.start("dashboard", "--job", "seen")
        again.until("http://")
        size(driver, 1280, 1000)
        driver.get(again.out[0])
        page.shows("#state", "stopped")
        page.shows("#metrics", "test loss")
        page.shows("#failing-nodes td", "n 1 ")

        # A finished run sends no updates, so the markers must be in place after the first render.
        assert driver.find_elements(By.CSS_SELECTOR, "#marks [data-kind=lost]")
        positions = driver.execute_script(MARKER_POSITIONS)
        assert None not in positions
        assert max(positions) - min(positions) > 100, "the markers are spread along the timeline"
        # It does not lock the store.
        assert sandbox.json("status", "--job", "seen")["outcome"] == "stopped"
        again.signal(signal.SIGINT)
        assert again.wait() == 0
