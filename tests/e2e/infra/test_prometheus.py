"""Debian's Prometheus scrapes a run, and takes our rules and the dashboard's questions; CI must have it."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from support.agents import until
from support.launchers import Place

INFRA = Path(__file__).parents[3] / "infra"
DASHBOARD = json.loads((INFRA / "grafana" / "dashboard.json").read_text())
SCRIPT = """
import pathlib, torch, reknit
from torch.utils.data import TensorDataset

torch.manual_seed(0)
data = TensorDataset(torch.randn(80, 8), torch.randn(80, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(data, micro_batch=4, slots=4, epochs=100000, seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""


def installed(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed (apt install prometheus)")
    return found


def test_promtool_takes_rules_and_configuration() -> None:
    folder = INFRA / "prometheus"
    for args in (["check", "config", "prometheus.yml"], ["test", "rules", "alerts.test.yml"]):
        found = subprocess.run([installed("promtool"), *args], cwd=folder, capture_output=True, text=True, check=False)
        assert found.returncode == 0, found.stdout + found.stderr


@contextlib.contextmanager
def prometheus(folder: Path, monitor: str) -> Iterator[httpx.Client]:
    """Prometheus with the configuration in infra/, but for the address that it scrapes, and how often."""
    config = yaml.safe_load((INFRA / "prometheus" / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [monitor]
    config["rule_files"] = [str(INFRA / "prometheus" / "alerts.yml")]
    (folder / "prometheus.yml").write_text(json.dumps(config))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [
        installed("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}") as http:
            until(lambda: ready(http), "Prometheus", 30.0)
            yield http
    finally:
        process.kill()
        process.wait(10)


def ready(http: httpx.Client) -> bool:
    try:
        return http.get("/-/ready").status_code == 200
    except httpx.HTTPError:
        return False


def ask(http: httpx.Client, question: str) -> list[dict[str, Any]]:
    answer = http.get("/api/v1/query", params={"query": question}).json()
    assert answer["status"] == "success", answer
    return answer["data"]["result"]


def test_prometheus_scrapes_a_run(place: Place) -> None:
    installed("prometheus")
    script = place.script("train.py", SCRIPT)
    run = place.start("run", "--job", "digits", "--nproc-per-node", "2", "--node", "n", str(script))
    run.until("page: http://")
    monitor = re.search(r"page: http://([^/]+)/", run.shown)
    assert monitor is not None
    with prometheus(place.folder, monitor[1]) as http:
        until(lambda: rate(http) > 0, "samples a second", 60.0)
        (target,) = http.get("/api/v1/targets").json()["data"]["activeTargets"]
        assert (target["health"], target["lastError"]) == ("up", "")
        # The state and the histogram come from the event log, so they can appear later than the sample counter.
        running = 'reknit_job_state{job_name="digits", job="reknit", state="running"} == 1'
        until(lambda: ask(http, running), "the running state", 30.0)
        # processes of each kind tell of themselves
        kinds = {"worker", "agent", "membership", "shards", "checkpoint", "monitor", "broker"}
        question = "group by (process) (reknit_process_resident_memory_bytes)"
        until(lambda: {s["metric"]["process"] for s in ask(http, question)} == kinds, "all processes", 30.0)
        median = "histogram_quantile(0.5, rate(reknit_step_duration_seconds_bucket[1m])) > 0"
        until(lambda: ask(http, median), "a median step duration", 30.0)
        # what it evaluates and what the dashboard asks for is understood, and most of that has an answer
        until(lambda: all(rule["health"] == "ok" for rule in rules(http)), "rules", 30.0)
        asked = [question for question in questions() if not re.search("recovery|checkpoint|failures", question)]
        until(lambda: all(ask(http, question) for question in asked), f"an answer to each of {asked}", 30.0)
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown


def rate(http: httpx.Client) -> float:
    return sum(float(sample["value"][1]) for sample in ask(http, 'rate(reknit_samples_total{job_name="digits"}[10s])'))


def rules(http: httpx.Client) -> list[dict[str, Any]]:
    return http.get("/api/v1/rules").json()["data"]["groups"][0]["rules"]


def questions() -> list[str]:
    """What the dashboard asks for, of the job `digits`."""
    variables = {"$job_name": "digits", "$__rate_interval": "10s", "$__interval": "10s"}
    found = []
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            question = target["expr"]
            for name, value in variables.items():
                question = question.replace(name, value)
            found.append(question)
    return found


def test_the_dashboard_has_a_place_for_each_panel() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in DASHBOARD["panels"]:
        at = panel["gridPos"]
        cells = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])
