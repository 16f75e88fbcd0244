"""``reknit up``, ``down`` and ``service``, without a job."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess

import pytest

from harness.sandbox import Sandbox
from harness.waiting import until


@pytest.mark.slow
def test_services_receive_the_settings_of_the_file(sandbox: Sandbox) -> None:
    """`reknit up` runs the services in another directory, so they cannot read the file
    themselves.
    """
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        sandbox.script("reknit.toml", f'monitor_port = {port}\nlog_format = "json"\n')
        sandbox.call("up")
        log = sandbox.home / "up" / "logs" / "monitor.log"
        until(
            lambda: f":{port}" in log.read_text(), "the monitor to report that its port is in use"
        )
        sandbox.call("down")
    assert any(
        json.loads(line)["level"] == "error"
        for line in log.read_text().splitlines()
        if f":{port}" in line
    )
    sandbox.assert_no_processes()


def test_service_rejects_an_unknown_name_and_needs_a_broker(sandbox: Sandbox) -> None:
    assert "'shards'" in sandbox.call("service", "shard", code=2).shown
    assert "reknit up" in sandbox.call("service", "monitor", code=75).shown


@pytest.mark.slow
def test_up_keeps_its_endpoint_after_a_kill_and_down_ignores_reused_pids(sandbox: Sandbox) -> None:
    sandbox.call("up")
    endpoint, record = (sandbox.home / "up/endpoint.json").read_text(), sandbox.home / "up/up.json"
    stale = json.loads(record.read_text())
    os.kill(stale["supervisor"]["pid"], signal.SIGKILL)
    sandbox.assert_no_processes()
    sandbox.call("up")
    assert (sandbox.home / "up/endpoint.json").read_text() == endpoint

    extra = sandbox.start("service", "monitor")
    until(
        lambda: len(sandbox.pids("reknit.services.monitor")) == 2,
        "a second monitor",
        60.0,
        every=0.1,
    )
    extra.signal(signal.SIGTERM)
    assert extra.wait() in {0, 143, -signal.SIGTERM}
    sandbox.call("down")
    sandbox.assert_no_processes()

    # After a reboot, the recorded PIDs belong to unrelated processes.
    with subprocess.Popen(["sleep", "1000"]) as unrelated:
        try:
            stale["supervisor"] |= {"pid": unrelated.pid, "started": 1}
            record.write_text(json.dumps(stale | {"children": [stale["supervisor"]]}))
            sandbox.call("down")
            assert unrelated.poll() is None
        finally:
            unrelated.kill()
    assert not record.exists()
