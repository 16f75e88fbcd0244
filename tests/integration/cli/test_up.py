"""``reknit up``, ``down`` and ``service``, without a job."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess

import pytest

from support.agents import until
from support.launchers import Place


def test_services_receive_the_settings_of_the_file(place: Place) -> None:
    """`reknit up` runs the services in another directory, so they cannot read the file themselves."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        place.script("reknit.toml", f'monitor_port = {port}\nlog_format = "json"\n')
        place.call("up")
        log = place.home / "up" / "logs" / "monitor.log"
        until(lambda: f":{port}" in log.read_text(), "the monitor to report that its port is in use")
        place.call("down")
    assert any(json.loads(line)["level"] == "error" for line in log.read_text().splitlines() if f":{port}" in line)
    place.nothing_left()


def test_service_rejects_an_unknown_name_and_needs_a_broker(place: Place) -> None:
    assert "'shards'" in place.call("service", "shard", code=2).shown
    assert "reknit up" in place.call("service", "monitor", code=75).shown


@pytest.mark.slow
def test_up_keeps_its_endpoint_after_a_kill_and_down_ignores_reused_pids(place: Place) -> None:
    place.call("up")
    endpoint, record = (place.home / "up/endpoint.json").read_text(), place.home / "up/up.json"
    stale = json.loads(record.read_text())
    os.kill(stale["supervisor"]["pid"], signal.SIGKILL)
    place.nothing_left()
    place.call("up")
    assert (place.home / "up/endpoint.json").read_text() == endpoint

    extra = place.start("service", "monitor")
    until(lambda: len(place.pids("reknit.services.monitor")) == 2, "a second monitor", 60.0, every=0.1)
    extra.signal(signal.SIGTERM)
    assert extra.wait() in {0, 143, -signal.SIGTERM}
    place.call("down")
    place.nothing_left()

    # After a reboot, the recorded PIDs belong to unrelated processes.
    with subprocess.Popen(["sleep", "1000"]) as unrelated:
        try:
            stale["supervisor"] |= {"pid": unrelated.pid, "started": 1}
            record.write_text(json.dumps(stale | {"children": [stale["supervisor"]]}))
            place.call("down")
            assert unrelated.poll() is None
        finally:
            unrelated.kill()
    assert not record.exists()
