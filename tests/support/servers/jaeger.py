"""Runs a real Jaeger on the loopback interface, and reads its traces in a browser."""

from __future__ import annotations

import json
import shutil
import socket
import sys
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from harness.clusters import free_ports
from harness.sandbox import Sandbox, until_or_exit
from harness.waiting import until
from support.servers.browser import save_screenshot, size, webdriver

JAEGER = shutil.which("jaeger-all-in-one")
needs_jaeger = pytest.mark.skipif(
    not JAEGER,
    reason="Jaeger is not on the PATH; run `conda install -c conda-forge jaeger-all-in-one`",
)
_SERVERS = (
    "collector.http-server.host-port",
    "query.http-server.host-port",
    "admin.http.host-port",
    "collector.grpc-server.host-port",
    "query.grpc-server.host-port",
    "http-server.host-port",
    "processor.jaeger-binary.server-host-port",
    "processor.jaeger-compact.server-host-port",
    "processor.zipkin-compact.server-host-port",
)
_ROWS = """
return [...document.querySelectorAll(".span-name")].map(row =>
  [".span-svc-name", ".endpoint-name"].map(part => row.querySelector(part).innerText.trim()));
"""


class Jaeger:
    """Jaeger 1, whose processes end with the sandbox. conda-forge's build needs an OTLP relay.

    Attributes:
        url: The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        relay, *ports = free_ports(len(_SERVERS) + 1)
        flags = [f"--{name}=127.0.0.1:{port}" for name, port in zip(_SERVERS, ports, strict=True)]
        script = Path(__file__).with_name("otlp_relay.py")
        commands = [
            sandbox.spawn([str(JAEGER), *flags]),
            sandbox.spawn([sys.executable, script, f"127.0.0.1:{relay}", str(ports[0])]),
        ]
        until_or_exit(commands, lambda: all(map(_is_listening, [relay, *ports[:2]])), "Jaeger")
        self.url = f"http://127.0.0.1:{relay}"
        self._ui = f"http://127.0.0.1:{ports[1]}"

    def search(self, service: str, **tags: str) -> list[dict[str, Any]]:
        """Return the traces that the search form finds."""
        query = urllib.parse.urlencode({"service": service, "tags": json.dumps(tags)})
        with urllib.request.urlopen(f"{self._ui}/api/traces?{query}") as response:
            return json.load(response)["data"]

    def show(self, driver: webdriver.Chrome, trace: dict[str, Any], name: str) -> list[list[str]]:
        """Open a trace, save a screenshot, and return the service and the name in each row."""
        count = len(trace["spans"])
        size(driver, 1400, 88 + 29 * count)
        hidden = "uiEmbed=v0&uiTimelineHideMinimap=1&uiTimelineHideSummary=1"
        driver.get(f"{self._ui}/trace/{trace['traceID']}?{hidden}")
        until(lambda: len(driver.execute_script(_ROWS)) >= count, "the rows of the trace")
        save_screenshot(driver, name)
        return driver.execute_script(_ROWS)


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
