"""Runs the commands of docs/tutorial.md in a shell, with a collector in place of Jaeger."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

from harness.sandbox import Command, Sandbox, until_or_exit
from support.documentation import ROOT, code_blocks, program
from support.servers.collector import Collector, collector

PAGE = "docs/tutorial.md"
JAEGER = "http://127.0.0.1:4318"
SERVICES = ("membership", "shards", "checkpoint", "monitor")


def start(sandbox: Sandbox, commands: str) -> Command:
    """Start a shell in which the environment is active and `docker` does nothing."""
    path = f"{Path(sys.executable).parent}:{sandbox.env['PATH']}"
    return sandbox.spawn(["bash", "-ec", "docker() { :; }\n" + commands], variables={"PATH": path})


def call(sandbox: Sandbox, commands: str) -> str:
    shell = start(sandbox, commands)
    assert shell.wait() == 0, shell.shown
    return shell.shown


def services_in_search_result(traces: Collector) -> set[str]:
    """Return the services in the traces that the page's search in Jaeger finds."""
    spans = traces.spans
    found = {span.trace for span in spans if span.service == "reknit-membership" and span.error}
    return {span.service.removeprefix("reknit-") for span in spans if span.trace in found}


def test_killed_worker_appears_in_both_subscribers_and_in_one_trace(sandbox: Sandbox) -> None:
    blocks = [block.code for block in code_blocks("bash") if block.page == PAGE]
    jaeger, up, train, follow, subscribe, kill, report, clean_up = blocks
    sandbox.script("subscribe.py", program(PAGE, "subscribe.py").code)
    (sandbox.directory / "examples").symlink_to(ROOT / "examples")
    traces = sandbox.cleanup.enter_context(collector())
    first_terminal = jaeger.replace(JAEGER, traces.url)

    listing = call(sandbox, first_terminal + up)
    assert all(service in listing for service in SERVICES), listing
    job = start(sandbox, first_terminal + train)
    job.until("loss")
    follower = start(sandbox, follow)
    subscriber = start(sandbox, f"exec {subscribe}")
    subscriber.until("Waiting for alerts.")

    victim = sandbox.json("status")["workers"][-1]
    assert str(victim["pid"]) in call(sandbox, kill.replace("PID", str(victim["pid"])))
    subscriber.until(f"raised worker-lost {victim['worker']}")
    follower.until("worker-lost")
    expected = {"agent", "worker", "membership", "shards", "monitor"}
    until_or_exit([job], lambda: services_in_search_result(traces) >= expected, "the trace")
    assert victim["worker"] in call(sandbox, report)

    subscriber.signal(signal.SIGTERM)
    subscriber.wait()
    call(sandbox, clean_up)
    assert job.wait() == 128 + signal.SIGTERM, job.shown
    follower.wait()
    sandbox.assert_no_processes()
