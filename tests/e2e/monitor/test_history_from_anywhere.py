"""A machine that has only a job's checkpoint directory can tell what has happened to the job."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from harness.checkpoints import stored_incidents
from harness.sandbox import WITH_TORCH, WITHOUT_TORCH, Command, Sandbox
from harness.spot_job import SpotJob
from harness.state_directory import dashboard_token, dashboard_token_file
from support.servers.browser import Page, chromium, needs_chromium

MESSAGE, LAST_WORDS = "token hunter2 was rejected", "loading with key hunter3"
FAILS = """
import os, sys
print(os.environ["LAST_WORDS"])
if sys.argv[1] == "exit":
    sys.exit(os.environ["MESSAGE"])
raise ValueError(os.environ["MESSAGE"])
"""
TRAINS = """
import os, sys, time
from pathlib import Path
import torch, reknit

def compute():
    time.sleep(0.2)
    Path("trains-" + os.environ["NODE"]).touch()

print("\\x1b[31mgreetings from " + os.environ["NODE"] + "\\x1b[0m", flush=True)
model = torch.nn.Linear(8, 1)
if sys.argv[1] == "ring":
    data = torch.utils.data.TensorDataset(torch.ones(240, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for step in ring.steps(data, micro_batch=4, slots=2, epochs=100_000):
            for (x,) in step:
                compute()
                step.backward(model(x).square().mean())
            optimizer.step()
else:
    torch.distributed.init_process_group("gloo")
    for index in reknit.State(model=model).loop(range(100_000)):
        compute()
        reknit.log(loss=1 / (index + 1))
        torch.distributed.barrier()
"""
# The steps of the loss curve that the page has drawn.
DRAWN_STEPS = """
const url = new URL("chart_data.js", document.querySelector("script[type=module]").src);
import(url).then(({ curves }) => arguments[0](curves.loss.step));
"""


def on_laptop(job: SpotJob, *args: str, **variables: str) -> Command:
    flags = "--job=j", "--checkpoint-dir=shared"
    return job.start_command("laptop", *args, *flags, variables=variables)


def result_of(command: Command) -> Any:
    assert command.wait() == 0, command.shown
    return json.loads("\n".join(command.out))


@pytest.mark.parametrize("how", ["raise", "exit"])
def test_failure_of_a_single_node_is_explained_only_with_the_secret(
    sandbox: Sandbox, how: str
) -> None:
    job = SpotJob(sandbox)
    job.variables |= WITHOUT_TORCH | {"MESSAGE": MESSAGE, "LAST_WORDS": LAST_WORDS}
    script = sandbox.script("train.py", FAILS)
    assert job.launch("--checkpoint-dir=shared", script, how, node="a").wait() == 1
    assert "hunter" not in stored_incidents(job.root, "j")
    files = [path for path in job.root.rglob("*") if path.is_file()]
    assert not [path for path in files if b"hunter" in path.read_bytes()]

    logs = on_laptop(job, "logs")
    assert logs.wait() == 0, logs.shown
    assert {LAST_WORDS, "==> a-0 <=="} <= set(logs.out)
    assert MESSAGE in logs.shown
    if how == "exit":
        return
    assert MESSAGE in result_of(on_laptop(job, "status", "--json"))["reason"]
    assert MESSAGE in result_of(on_laptop(job, "report", "--json"))["incidents"][-1]["cause"]
    alerts = [row["event"] for row in result_of(on_laptop(job, "alerts", "--json"))]
    assert MESSAGE in next(each["reason"] for each in alerts if each["alert"] == "job-failed")

    status = on_laptop(job, "status", REKNIT_SECRET="")
    assert status.wait() == 0, status.shown
    assert re.search(r"state +failed", status.shown)
    assert "encrypted" in status.shown
    assert "hunter" not in status.shown
    assert on_laptop(job, "logs", REKNIT_SECRET="").wait() == 77
    (row,) = result_of(on_laptop(job, "status", "--all", "--json"))
    size = sum(path.stat().st_size for path in files)
    assert (row["job"], row["ended"], row["bytes"]) == ("j", "failed", size)


def test_secured_machine_reads_its_own_history_without_a_secret(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_TORCH | {"MESSAGE": MESSAGE, "LAST_WORDS": LAST_WORDS}
    flags = "--job=j", "--checkpoint-dir=shared"
    sandbox.call("secure", "init")
    sandbox.call("run", *flags, str(sandbox.script("train.py", FAILS)), "exit", code=1)
    assert LAST_WORDS in sandbox.call("logs", *flags).out


def open_dashboard(job: SpotJob, page: Page) -> Command:
    dashboard = on_laptop(job, "dashboard")
    dashboard.until("http://")
    dashboard.until("serving the dashboard")
    (token_file,) = re.findall(r"it is in (\S+)", dashboard.shown)
    token = (job.sandbox.directory / token_file).read_text().strip()
    page.driver.get(f"{dashboard.out[0].partition('#')[0]}#token={token}")
    return dashboard


def drawn_steps(page: Page) -> list[int]:
    return page.driver.execute_async_script(DRAWN_STEPS)


@needs_chromium
@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_pages_show_a_takeover_and_the_loss_of_all_nodes(sandbox: Sandbox, mode: str) -> None:
    flags = ["--checkpoint-every-seconds=2", *(["--ring"] if mode == "ring" else [])]
    job = SpotJob(sandbox, *flags, sandbox.script("train.py", TRAINS), mode)
    job.variables |= WITH_TORCH
    driver = sandbox.cleanup.enter_context(chromium())
    page = Page(driver)

    def wait_for_curve(first: int, beyond: int) -> list[int]:
        def whole() -> list[int] | None:
            steps = drawn_steps(page)
            return steps if steps and steps[0] <= first and steps[-1] > beyond else None

        return job.wait_for(whole, f"a curve from step {first} to beyond {beyond}", every=0.5)

    job.add("a")
    job.wait_for_file("trains-a")
    job.add("b")
    job.wait_for_file("trains-b")
    job.launchers["b"].until("reknit dashboard --job j --checkpoint-dir")
    job.wait_for(dashboard_token_file(job.home("a"), "j").exists, "the first node's dashboard")
    job.launchers["a"].until("dashboard: http")
    (url,) = re.findall(r"dashboard: (http\S+)", job.launchers["a"].shown)
    driver.get(f"{url}#token={dashboard_token(job.home('a'), 'j')}")
    page.shows("#actions", "Stop")
    first = wait_for_curve(100_000, 0)[0]
    served_by_node = driver.current_window_handle
    driver.switch_to.new_window("window")
    served_by_laptop = driver.current_window_handle
    open_dashboard(job, page)
    before = wait_for_curve(first, first)[-1]
    job.wait_for(lambda: "b-0" in stored_incidents(job.root, "j").partition(" output=")[2], "b")

    job.kill_node("a")
    driver.switch_to.window(served_by_node)
    page.shows("#connection", "may have moved")
    page.shows("#connection code", f"reknit dashboard --job j --checkpoint-dir {job.root}")
    assert not page.text("#actions")
    driver.switch_to.window(served_by_laptop)
    page.shows("#incidents", "node a, which ran the control plane, was lost")
    page.shows("#actions", "Stop")
    before = wait_for_curve(first, max(before, *drawn_steps(page)) + 10)[-1]
    assert re.search(r"\ba\b.*left", page.text("#nodes"))
    page.click("[aria-label='output of a-0']")
    page.shows("#output pre", "unreachable")
    assert "\ngreetings from a\n" in page.text("#output pre")

    def stored_step() -> int:
        return result_of(on_laptop(job, "status", "--json", REKNIT_SECRET=""))["progress"][
            "committed"
        ]

    job.wait_for(lambda: stored_step() >= before, "the stored steps")
    job.kill_node("b")
    page.shows("#state", "interrupted")
    assert result_of(on_laptop(job, "report", "--json"))["state"] == "interrupted"
    status = result_of(on_laptop(job, "status", "--json"))
    assert (status["state"], status["progress"]["step_seconds"]) == ("interrupted", None)
    logs = on_laptop(job, "logs", "--follow")
    assert logs.wait() == 0, logs.shown
    assert set(re.findall(r"greetings from (\w)", logs.shown)) == {"a", "b"}
    open_dashboard(job, page)
    page.shows("#stored", "history")
    wait_for_curve(first, before - 5)

    # A new secret does not stop the job, and the open page follows the new run.
    job.variables["REKNIT_SECRET"] = job.variables["REKNIT_SECRET"][::-1]
    job.add("c")
    wait_for_curve(first, before + 10)
    page.shows("#stored", "another secret")
    assert job.start_command("c", "stop", "--job=j").wait() == 0
    job.launchers["c"].wait()
    page.shows("#stored", "The job has ended")
    report = on_laptop(job, "report", "--json")
    losses = [
        each["node"] for each in result_of(report)["incidents"] if each["kind"] == "node lost"
    ]
    assert losses == ["a", ""]
    assert "secret has changed" in report.shown
