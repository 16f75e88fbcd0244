"""A real Prometheus scrapes a job, and evaluates the alert rules and the queries of the Grafana
dashboard.
"""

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

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.probes import TRAINING

INFRA = Path(__file__).parents[3] / "infra"
DASHBOARD = json.loads((INFRA / "grafana" / "dashboard.json").read_text())


def installed(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed (apt install prometheus)")
    return found


@contextlib.contextmanager
def prometheus(directory: Path, monitor: str) -> Iterator[httpx.Client]:
    """Run Prometheus with the configuration in infra/, except for the scrape target and the
    intervals.
    """
    config = yaml.safe_load((INFRA / "prometheus" / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [monitor]
    config["rule_files"] = [str(INFRA / "prometheus" / "alerts.yml")]
    (directory / "prometheus.yml").write_text(json.dumps(config))
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = [
        installed("prometheus"),
        f"--config.file={directory / 'prometheus.yml'}",
        f"--storage.tsdb.path={directory / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}") as http:
            until(lambda: ready(http), "Prometheus", TIMEOUT, 0.5)
            yield http
    finally:
        process.kill()
        process.wait(10)


def ready(http: httpx.Client) -> bool:
    try:
        return http.get("/-/ready").status_code == 200
    except httpx.HTTPError:
        return False


def query(http: httpx.Client, expression: str) -> list[dict[str, Any]]:
    reply = http.get("/api/v1/query", params={"query": expression}).json()
    assert reply["status"] == "success", reply
    return reply["data"]["result"]


def test_prometheus_scrapes_a_run(sandbox: Sandbox) -> None:
    installed("prometheus")
    sandbox.script("train.py", TRAINING)
    run = sandbox.start("run", "--ring", "--job=digits", "--nproc-per-node=2", "train.py")
    monitor = until(
        lambda: re.search(r"http://([^/\s]+)/", run.shown), "the dashboard's address", TIMEOUT, 0.1
    )
    with prometheus(sandbox.directory, monitor[1]) as http:
        until(lambda: rate(http) > 0, "a sample rate", TIMEOUT, 0.5)
        (target,) = http.get("/api/v1/targets").json()["data"]["activeTargets"]
        assert (target["health"], target["lastError"]) == ("up", "")
        # The state and the histogram come from the event log, so they can appear later than the
        # sample counter.
        running = 'reknit_job_state{job_name="digits", job="reknit", state="running"} == 1'
        until(lambda: query(http, running), "the running state", TIMEOUT, 0.5)
        # Every kind of process reports its memory.
        kinds = {"worker", "agent", "membership", "shards", "checkpoint", "monitor", "broker"}
        expression = "group by (process) (reknit_process_resident_memory_bytes)"
        until(
            lambda: {s["metric"]["process"] for s in query(http, expression)} == kinds,
            "all processes",
            TIMEOUT,
            0.5,
        )
        median = "histogram_quantile(0.5, rate(reknit_step_duration_seconds_bucket[1m])) > 0"
        until(lambda: query(http, median), "a median step duration", TIMEOUT, 0.5)
        # All rules evaluate. Queries about failures, checkpoints and reduction servers have no data
        # in this job.
        until(lambda: all(rule["health"] == "ok" for rule in rules(http)), "rules", TIMEOUT, 0.5)
        # The job also logs no metrics, may have no snapshot yet, and is not in restart mode.
        absent = "recovery|checkpoint|failures|reduction|script_metric|snapshot|collectives"
        queries = [one for one in dashboard_queries() if not re.search(absent, one)]
        until(
            lambda: all(query(http, one) for one in queries),
            f"a result for each of {queries}",
            TIMEOUT,
            0.5,
        )
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown


def rate(http: httpx.Client) -> float:
    return sum(
        float(sample["value"][1])
        for sample in query(http, 'rate(reknit_samples_total{job_name="digits"}[10s])')
    )


def rules(http: httpx.Client) -> list[dict[str, Any]]:
    return http.get("/api/v1/rules").json()["data"]["groups"][0]["rules"]


def dashboard_queries() -> list[str]:
    """Return the dashboard's queries for the job `digits`."""
    variables = {"$job_name": "digits", "$__rate_interval": "10s", "$__interval": "10s"}
    found = []
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            expression = target["expr"]
            for name, value in variables.items():
                expression = expression.replace(name, value)
            found.append(expression)
    return found
