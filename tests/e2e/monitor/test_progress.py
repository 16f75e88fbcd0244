"""The step and the metrics of running jobs, in the status, in Prometheus and in the dashboard's
charts.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
from prometheus_client.parser import text_string_to_metric_families

from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.state_directory import dashboard_token
from harness.waiting import TIMEOUT, until

SCRIPT = """
import os, sys, time
import torch
import torch.distributed as dist
import reknit

dist.init_process_group("gloo")
print("the loop starts", flush=True)
for step in reknit.State(weights=torch.zeros(4)).loop(range(10**9)):
    time.sleep(0.01)
    dist.all_reduce(torch.zeros(1))
    if dist.get_rank() == 0 or os.path.exists(sys.argv[1]):
        reknit.log(loss=torch.tensor(0.5 + dist.get_rank()), position=step)
        if dist.get_rank() == 1:
            reknit.log(last_stage=7)
"""
UNCHANGED_SCRIPT = """
import time
import torch, torch.distributed as dist

def load_batch():
    time.sleep(0.2 if dist.get_rank() == 1 else 0.1)

dist.init_process_group("gloo")
while True:
    load_batch()
    dist.all_reduce(torch.zeros(1))
"""


def start(sandbox: Sandbox, script: str, *arguments: str, ranks: int = 2) -> tuple[Command, str]:
    """Start a job, and return its launcher and the URL of its monitor."""
    flags = ["--job=t", "--node=a", f"--nproc-per-node={ranks}"]
    run = sandbox.start(
        "run",
        *flags,
        str(sandbox.script("train.py", script)),
        *arguments,
        env=sandbox.env | WITH_TORCH,
    )
    return run, until(
        lambda: re.search(r"http://[^/\s]+/", run.shown), "the dashboard's address", TIMEOUT, 0.1
    )[0]


def progress_when(
    sandbox: Sandbox, condition: Callable[[dict[str, Any]], object]
) -> dict[str, Any]:
    def read() -> dict[str, Any] | None:
        progress = sandbox.json("status", "--job=t")["progress"]
        return progress if condition(progress) else None

    return until(read, "progress", every=2.0)


def scrape(url: str, until_present: str) -> dict[str, float]:
    """Return the Prometheus samples by name, followed by the name of the script's metric if there
    is one.
    """

    def read() -> dict[str, float] | None:
        families = text_string_to_metric_families(httpx.get(f"{url}metrics", timeout=TIMEOUT).text)
        samples = {
            f"{s.name} {s.labels.get('metric', '')}".strip(): s.value
            for f in families
            for s in f.samples
        }
        return samples if until_present in samples else None

    return until(read, until_present, every=1.0)


def stop(sandbox: Sandbox, run: Command) -> None:
    sandbox.call("stop", "--job=t")
    run.wait()


def test_job_with_state_shows_its_progress_without_storing_events(
    sandbox: Sandbox, tmp_path: Path
) -> None:
    all_ranks_log = tmp_path / "all-ranks-log"
    run, url = start(sandbox, SCRIPT, str(all_ranks_log))
    run.until("the loop starts")
    # The ranks report independently, so rank 0 takes precedence only after its first report.
    progress_when(sandbox, lambda p: p["loss"])
    all_ranks_log.touch()
    # Polling the monitor takes much less CPU time than polling `reknit status`.
    scrape(url, "reknit_script_metric last_stage")
    first = progress_when(sandbox, lambda p: p["step_seconds"] and len(p["metrics"]) == 3)
    assert (first["loss"], first["metrics"]["last_stage"]) == (0.5, 7)
    assert first["step_seconds"] >= 0.01
    assert 0 < first["snapshot_step"] <= first["committed"]
    assert [first[name] for name in ("steps", "epoch", "samples", "rate")] == [None] * 4
    text = sandbox.call("status", "--job=t").shown
    assert re.search(
        r"steps +\d+  loss 0.5  [\d.]+ m?s per step\nmetrics +last_stage 7  position \d+", text
    ), text
    assert re.search(r"snapshot step \d+: in memory", text), text

    samples = scrape(url, "reknit_step_time_seconds")
    assert (samples["reknit_loss"], samples["reknit_script_metric last_stage"]) == (0.5, 7)
    assert samples["reknit_step"] >= samples["reknit_snapshot_step"] > 0
    assert not samples.keys() & {
        "reknit_planned_steps",
        "reknit_samples_total",
        "reknit_worker_slots",
    }

    def stored_events() -> list[str]:
        lines = sandbox.call("events", "--job=t", "--json").out
        # A busy machine can cause alerts.
        return [line for line in lines if "monitor.alert" not in line]

    before = stored_events()
    step = progress_when(sandbox, bool)["committed"]
    position = "reknit_script_metric position"
    until(lambda: scrape(url, position)[position] > step + 300, "300 more steps", every=1.0)
    later = progress_when(sandbox, lambda p: p["metrics"]["position"] > step + 300)
    assert len(stored_events()) == len(before) > 0

    token = dashboard_token(sandbox.home, "t")
    charts = httpx.get(
        f"{url}charts", params={"job": "t"}, headers={"Authorization": f"Bearer {token}"}
    ).json()
    assert set(charts["loss"]["mean"]) == {0.5}
    assert charts["logged"]["position"]["mean"] == charts["logged"]["position"]["step"]
    assert len(charts["step_seconds"]["mean"]) > 1
    stop(sandbox, run)
    ended = progress_when(sandbox, bool)
    assert (
        ended["committed"]
        == sandbox.json("checkpoints", "ls", "--job=t")[0]["step"]
        >= later["committed"]
    )
    assert (ended["step_seconds"], ended["snapshot_step"]) == (None, None)


def test_unchanged_script_shows_its_rate_of_collectives_and_its_straggler(sandbox: Sandbox) -> None:
    """Both the launcher's first progress line and the alert need about a minute of training."""
    run, url = start(sandbox, UNCHANGED_SCRIPT, ranks=3)
    run.until(" collectives/s")
    progress = progress_when(sandbox, lambda p: p["collective_rate"])
    assert {name for name, value in progress.items() if value is not None} == {
        "collective_rate",
        "metrics",
    }
    assert re.search(
        r"steps +unknown  [\d.]+ collectives/s", sandbox.call("status", "--job=t").shown
    )
    assert not scrape(url, "reknit_collectives_per_second").keys() & {"reknit_step", "reknit_loss"}
    assert progress["collective_rate"] < 5.5, "each step sleeps for 200 ms"

    run.until("in load_batch")
    assert "straggler: rank 1 on a is slow" in run.shown
    alerts = sandbox.json("status", "--job=t")["alerts"]
    (alert,) = (alert for alert in alerts if alert["alert"] == "straggler")
    assert "also slow" not in alert["reason"]
    stop(sandbox, run)
