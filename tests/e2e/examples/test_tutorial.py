"""Runs the services as the guide on monitoring does, with a collector in place of Jaeger."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from harness.sandbox import Sandbox, until_or_exit
from support.documentation import ROOT, code_blocks, program
from support.servers.collector import Collector, collector

PAGE = "docs/how-to/monitor-a-job.md"
JAEGER = "http://127.0.0.1:4318"


class Terminal:
    """A shell in which the environment is active and `docker` does nothing."""

    def __init__(self, sandbox: Sandbox) -> None:
        keyboard = sandbox.directory / "keyboard"
        os.mkfifo(keyboard)
        path = f"{Path(sys.executable).parent}:{sandbox.env['PATH']}"
        self.shell = sandbox.spawn(["bash", "-e", keyboard], variables={"PATH": path})
        self._keyboard = sandbox.cleanup.enter_context(keyboard.open("w", buffering=1))
        self._count = 0
        self.call("docker() { :; }")

    def call(self, commands: str) -> str:
        """Run commands, and return what they have printed."""
        self._count += 1
        before = len(self.shell.out)
        self._keyboard.write(f"{commands}\necho 'prompt {self._count}:'\n")
        self.shell.until(f"prompt {self._count}:")
        return "\n".join(self.shell.out[before:])

    def close(self) -> None:
        self._keyboard.close()
        assert self.shell.wait() == 0, self.shell.shown


def services_in_search_result(traces: Collector) -> set[str]:
    """Return the services in the traces that the page's search in Jaeger finds."""
    spans = traces.spans
    found = {span.trace for span in spans if span.service == "reknit-membership" and span.error}
    return {span.service for span in spans if span.trace in found}


def test_killed_worker_appears_in_the_alerts_and_in_one_trace(sandbox: Sandbox) -> None:
    blocks = [block.code for block in code_blocks("bash") if block.page == PAGE]
    *_, jaeger, train, failure, subscribe, clean_up = blocks
    status, kill, alerts = failure.splitlines()
    sandbox.script("subscribe.py", program(PAGE, "subscribe.py").code)
    (sandbox.directory / "examples").symlink_to(ROOT / "examples")
    traces = sandbox.cleanup.enter_context(collector())
    terminal = Terminal(sandbox)
    shell = terminal.shell

    for commands in jaeger.replace(JAEGER, traces.url), train, subscribe:
        terminal.call(commands)
    shell.until("Waiting for alerts.")
    log = sandbox.directory / "train.log"
    until_or_exit([shell], lambda: "loss" in log.read_text(), "training")

    victim = sandbox.json("status")["workers"][-1]
    assert str(victim["pid"]) in terminal.call(status)
    terminal.call(kill.replace("PID", str(victim["pid"])))
    shell.until(f"raised worker-lost {victim['worker']}")
    assert "worker-lost" in terminal.call(alerts)
    services = {f"reknit-{name}" for name in ("membership", "shards", "monitor")}
    expected = {"reknit", f"worker {victim['worker']}", *services}
    until_or_exit([shell], lambda: services_in_search_result(traces) >= expected, "the trace")

    terminal.call(clean_up)
    terminal.close()
    sandbox.assert_no_processes()
