"""The dashboard of a job in restart mode, in a browser.

`make screenshot` takes the README's image from these tests.
"""

from __future__ import annotations

import re
import signal

from harness.sandbox import WITH_TORCH, Sandbox
from harness.waiting import TIMEOUT, until
from support.restart_jobs import RestartJob
from support.servers.browser import (
    OVERFLOWING,
    Page,
    chromium,
    errors,
    needs_chromium,
    save_screenshot,
    size,
    webdriver,
)

SCRIPT = """
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

import reknit

dist.init_process_group("gloo")
torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
torch.manual_seed(dist.get_rank())
kill = Path(f"kill-{dist.get_rank()}")
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=50)
for step in state.loop(range(100_000)):
    if step % 50 == 30 and kill.exists():
        kill.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.04)
    inputs = torch.randn(256, 16)
    loss = torch.nn.functional.mse_loss(model(inputs), (inputs[:, :1] * inputs[:, 1:2]).sin())
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    reknit.log(loss=loss)
    if step % 50 == 0:
        print(f"step {step} done", flush=True)
"""


def capture(driver: webdriver.Chrome, width: int, name: str, last: str = "main") -> None:
    """Check that the page fits a screen width, and save a screenshot that ends with the element
    `last`.
    """
    size(driver, width, 800)
    until(
        lambda: driver.execute_script(f"return document.body.scrollWidth <= {width}"),
        "the charts to shrink",
    )
    assert driver.execute_script(OVERFLOWING) == []
    bottom = (
        "return Math.ceil(document.querySelector(arguments[0]).getBoundingClientRect().bottom + "
        "scrollY)"
    )
    size(driver, width, driver.execute_script(bottom, last))
    save_screenshot(driver, name)


@needs_chromium
def test_report_follows_a_job_with_state_and_is_served_again_afterwards(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    flags = ("--job=example", "--node=node-1", "--nproc-per-node=2")
    run = sandbox.start("run", *flags, "train.py", env=sandbox.env | WITH_TORCH)
    run.until("http://")
    (url,) = sandbox.call("dashboard").out
    with chromium() as driver:
        page = Page(driver)
        driver.get(url)
        run.until("step 200 done")
        page.shows("#goodput", "%")
        assert page.text("#incidents, #failing-nodes") == ""
        assert not re.search("Ring|ledger|slots|samples/s", page.text("main"))

        sandbox.open("kill-1")
        page.shows("#incidents td", "verified")
        run.until("step 500 done")
        sandbox.open("kill-0")
        until(
            lambda: page.text("#incidents td").count("verified") == 2,
            "the second resume",
            TIMEOUT,
            0.2,
        )
        run.until("step 800 done")
        page.shows("#failing-nodes td", "node-1 2 ")
        assert "unknown" not in page.text("#stats, #report")
        page.shows("#charts", "loss")
        capture(driver, 1280, "report", last="#timeline")
        capture(driver, 1280, "report-1280")
        capture(driver, 390, "report-390")
        assert errors(driver) == []  # After the stop, failed requests are expected.
        sandbox.call("stop")
        run.wait()

        # The standalone dashboard of the finished job agrees with `reknit report`.
        report = sandbox.json("report")
        again = sandbox.start("dashboard")
        again.until("http://")
        size(driver, 1280, 1000)
        driver.get(again.out[0])
        page.shows("#state", "stopped")
        page.shows("#goodput", f"{report['goodput']:.1%}")
        assert page.text("#phases dt") == " ".join(phase["label"] for phase in report["phases"])
        assert page.text("#phases small").split() == [
            f"{phase['share']:.1%}" for phase in report["phases"]
        ]
        assert [incident["kind"] for incident in report["incidents"]] == [
            "failure",
            "failure",
            "stop",
        ]
        for row, incident in zip((3, 2), report["incidents"], strict=False):
            cells = page.text(f"#incidents tr:nth-child({row}) td")
            assert f"node-1 {incident['cause']} " in cells
            assert cells.endswith(f" {incident['repeated_steps']} verified")
            assert incident["repeated_steps"] >= 29
        assert page.text("#advice li") == " ".join(report["advice"]).replace("`", "")
        again.signal(signal.SIGINT)
        assert again.wait() == 0


@needs_chromium
def test_values_are_unknown_when_the_script_has_no_state(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)
    run = job.start_node("--max-restarts=1", env=WITH_TORCH)
    job.ranks(0, 1)
    job.command(0, "raise ValueError('<b>bad</b> batch')")
    job.ranks(1, 1)
    run.until("http://")
    (url,) = sandbox.call("dashboard").out
    with chromium() as driver:
        page = Page(driver)
        driver.get(url)
        page.shows("#goodput", "at most")
        assert page.text("#phases [data-phase=repeated_steps] dd") == "unknown"
        assert "<b>bad</b> batch" in page.text("#incidents td")
        assert page.text("#incidents td").endswith("unknown unknown")
        assert "reknit.State" in page.text("#advice code")
        capture(driver, 1280, "report-without-state")
        assert errors(driver) == []
    job.finish(run)

    report = job.json("report")
    assert report["goodput_is_upper_bound"]
    unknown = {phase["phase"] for phase in report["phases"] if phase["seconds"] is None}
    assert unknown >= {"repeated_steps", "saving"}
    (incident,) = report["incidents"]
    assert (incident["kind"], incident["repeated_steps"]) == ("failure", None)
    assert "reknit.State" in report["advice"][0]
    assert "goodput: unknown" in run.err[-1]
