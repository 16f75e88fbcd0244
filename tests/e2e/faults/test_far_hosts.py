"""A job on a wide-area network, with latency, packet loss, low bandwidth, clock skew, and a broker
on each host.

For docs/how-to/slow-networks.md, run `REKNIT_TIMES=times.jsonl pytest -m slow
tests/e2e/faults/test_far_hosts.py`.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.clusters import CONFIG
from harness.control_plane import broker_executable
from harness.hosts import Host, Hosts
from harness.processes import SERVICES
from harness.sandbox import Command, Sandbox
from harness.step_log import StepLog
from harness.waiting import TIMEOUT, until
from support.runs.multi_host_job import network
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.runs.timings import record
from support.runs.wall_clock import WallClock

LONG_PATH = Path(__file__).parents[3] / "bench" / "workloads" / "long_path.sh"
LINKS = {"a": (0.25, 0.5, 1000), "b": (0.25, 0.5, 1000), "c": (14.75, 0.5, 20)}
"""Each host's link to the switch: latency in milliseconds, packet loss in percent, and Mbit/s."""
AHEAD = {"a": 0, "b": 600, "c": -420}  # seconds
JSZ = (
    "import http.client as h; c = h.HTTPConnection('127.0.0.1', 8222); c.request('GET', "
    "'/jsz?streams=1'); print(c.getresponse().read().decode())"
)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    if not all(map(shutil.which, ("wirefilter", "vde_switch", "cc"))):
        pytest.skip("needs: apt-get install vde-switch vde-wirefilter gcc")
    with network() as hosts:
        yield hosts


def broker(sandbox: Sandbox, hosts: Hosts, host: Host) -> Command:
    variables = {
        f"ROUTE_{i}": f"nats-route://route:p3@{h.address}:6222"
        for i, h in enumerate(hosts.hosts.values(), 1)
    }
    variables |= {
        "NAME": host.name,
        "STORE": f"nats-{host.name}",
        "PASSWORD": "p1",
        "SYSTEM_PASSWORD": "p2",
    }
    env = sandbox.env | {
        f"REKNIT_NATS_{name}": value
        for name, value in (variables | {"ROUTE_PASSWORD": "p3"}).items()
    }
    return Command(
        sandbox, [*host.wrap, broker_executable(), "-c", str(CONFIG)], env, subprocess.DEVNULL
    )


def leader(hosts: Hosts) -> str:
    """Return the host whose broker leads the event log, or an empty string while a replica lags."""
    for host in hosts.hosts.values():
        for account in json.loads(hosts.at(host, sys.executable, "-c", JSZ)).get(
            "account_details", []
        ):
            for group in (
                stream["cluster"]
                for stream in account.get("stream_detail", [])
                if "LEDGER" not in stream["name"]
            ):
                # A restarted broker names itself as the leader until it has rejoined the group.
                are_current = [replica["current"] for replica in group.get("replicas", [])]
                if group.get("leader") == host.name and are_current == [True, True]:
                    return host.name
    return ""


def test_job_survives_worker_and_broker_failures_on_a_wide_area_network(
    sandbox: Sandbox, hosts: Hosts
) -> None:
    for name, link in LINKS.items():
        hosts.at(hosts.add(name), "sysctl", "-w", "net.ipv4.tcp_congestion_control=reno")
        words = [*hosts.wrap, LONG_PATH, name, sandbox.directory / name, *link]
        Command(sandbox, list(map(str, words)), sandbox.env, subprocess.DEVNULL)
        until((sandbox.directory / name / "ready").exists, "the link")
    brokers = {name: broker(sandbox, hosts, host) for name, host in hosts.hosts.items()}
    until(
        lambda: all(
            "new metadata leader" in b.shown or "Self is new" in b.shown for b in brokers.values()
        ),
        "a cluster",
        TIMEOUT,
    )
    log = (
        "--job=t",
        "--nats=nats://reknit:p1@" + ",".join(host.address for host in hosts.hosts.values()),
    )
    service_env = sandbox.env | {"REKNIT_NATS_SYSTEM_PASSWORD": "p2"}
    for service in SERVICES:
        sandbox.start("service", service, log[1], env=service_env, wrap=hosts.hosts["a"].wrap)

    def submitted(host: Host) -> bool:
        return sandbox.call("status", *log, wrap=host.wrap, code=None).process.returncode == 0

    sandbox.script("secret", "correct horse battery staple").chmod(0o600)
    sandbox.script(
        "train.py", SCRIPT.replace("time.time()", "time.time() - float(os.environ['AHEAD'])")
    )
    (sandbox.directory / "steps").mkdir()
    for name, host in hosts.hosts.items():
        clock = WallClock(sandbox.directory / f"clock-{name}")
        clock.ahead(AHEAD[name])
        env = (
            sandbox.env
            | clock.env
            | {"REKNIT_HOME": str(sandbox.home / name), "AHEAD": str(AHEAD[name])}
        )
        env["REKNIT_NATS_SYSTEM_PASSWORD"] = "p2"
        flags = (f"--node={name}", "--nnodes=2:3", "--last-call=120", "--secret-file=secret")
        sandbox.start(
            "run",
            "--ring",
            *log,
            *flags,
            "train.py",
            "steps",
            "0.02",
            "100000",
            "-1",
            env=env,
            wrap=host.wrap,
        )
        until(lambda: submitted(hosts.hosts["a"]), "the job is submitted", TIMEOUT)
    notes, near = StepLog(sandbox.directory / "steps"), hosts.hosts["a"].wrap

    def step_durations(steps: int) -> list[float]:
        """Wait for more steps and return their durations on a-0, which is never killed."""

        def times() -> list[float]:
            return [s.time for s in notes.read() if s.worker == "a-0"]

        done = len(times())
        until(lambda: len(times()) >= done + steps, "more steps", TIMEOUT, 0.1)
        return [b - a for a, b in itertools.pairwise(times()[done - 1 :])]

    def sent() -> int:
        return json.loads(hosts.switch("ip", "-j", "-s", "link", "show", "ac"))[0]["stats64"]["tx"][
            "bytes"
        ]

    try:
        wait_until_training_together(notes, 3)
        assert "bbr" in hosts.at(hosts.hosts["c"], "ss", "-ti")
        before, took = sent(), step_durations(15)
        record(
            "far, a step",
            statistics.median(took),
            longest=max(took),
            bytes_from_c=(sent() - before) // len(took),
        )
        for which, worker in (("", "b-0"), ("follower", ""), ("leader", ""), ("leader", "b-0")):
            leads = until(lambda: leader(hosts), "three brokers that agree", TIMEOUT, 0.5)
            name = leads if which == "leader" else min(brokers.keys() - {leads})
            if which:
                brokers[name].signal(signal.SIGKILL)
            if worker:
                os.kill(
                    max((s.time, s.pid) for s in notes.read() if s.worker == worker)[1],
                    signal.SIGKILL,
                )
            record(f"far, killed: {which} {worker}, longest step", max(step_durations(25)))
            wait_until_training_together(notes, 3)
            if which:
                brokers[name] = broker(sandbox, hosts, hosts.hosts[name])
                brokers[name].until("Server is ready")
        worlds = json.loads(
            "".join(
                sandbox.call("status", "--membership", "--history", "--json", *log, wrap=near).out
            )
        )
        assert [worker for world in worlds for worker in world["removed"]] == ["b-0", "b-0"]
        sandbox.call("stop", *log, wrap=near)
        sandbox.call("ledger", "verify", *log, wrap=near)
    finally:
        print(*(command.shown[-3000:] for command in sandbox.commands[:3]), sep="\n---\n")
    assert_matches_baseline(notes, sandbox.directory)
