"""Traces: stories with a root and what follows, a file of spans, collectors, OpenTelemetry's own variables."""

from __future__ import annotations

import importlib.metadata
import json
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace

from reknit.runtime import telemetry
from support.servers.collector import collector

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

_SPANS = """
import os, signal, sys, time
from reknit.runtime import telemetry
telemetry.setup("reknit-test", instance="me", job="j", node="")
telemetry.setup("reknit-other")
root = telemetry.Root("happened", error="it broke", attributes={"n": 1})
telemetry.add(root.trace, "followed", time.time_ns(), time.time_ns() + 5_000_000)
telemetry.add(sys.argv[1], "elsewhere", time.time_ns(), 0)
telemetry.add("", "nowhere", time.time_ns(), time.time_ns())
telemetry.Root("taken back")
root.send()
print(root.trace, flush=True)
if sys.argv[2] == "kill":
    os.kill(os.getpid(), signal.SIGKILL)
telemetry.flush()
"""
NAMES = ["elsewhere", "followed", "happened"]


def run(tmp: Path, how: str = "end", **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", _SPANS, PARENT, how],
        env={"PATH": "/usr/bin:/bin", **env},
        cwd=tmp,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_without_setup_it_does_nothing() -> None:
    root = telemetry.Root("x")
    root.send()
    assert root.trace == ""
    telemetry.add(PARENT, "y", 1, 2)
    telemetry.flush()


@pytest.mark.parametrize(
    "bad",
    ["", "x", PARENT[:-1], PARENT + "0", PARENT.upper(), PARENT + "\n", "00-" + "0" * 32 + "-" + "0" * 16 + "-01"],
)
def test_a_traceparent_that_is_none_is_no_parent(bad: str) -> None:
    assert not trace.get_current_span(telemetry.context_from(bad)).get_span_context().is_valid
    assert not telemetry.context_from(bad)


@pytest.mark.parametrize("how", ["end", "kill"])
def test_spans_are_in_the_file_also_after_a_kill(tmp_path: Path, how: str) -> None:
    done = run(tmp_path, how, REKNIT_TRACE_DIR=str(tmp_path / "traces"))
    assert done.returncode == (-signal.SIGKILL if how == "kill" else 0), done.stderr
    (file,) = (tmp_path / "traces").iterdir()
    assert file.name.startswith("reknit-test-")
    spans = {(plain := json.loads(line))["name"]: plain for line in file.read_text().splitlines()}
    assert sorted(spans) == NAMES
    root, followed, elsewhere = spans["happened"], spans["followed"], spans["elsewhere"]
    assert (root["parent"], root["status"], root["reason"]) == ("", "error", "it broke")
    assert root["start"] == root["end"] <= followed["start"]
    assert root["attributes"] == {"reknit.n": 1}
    assert (root["service"], root["instance"]) == ("reknit-test", "me")
    assert (followed["trace"], followed["parent"]) == (root["trace"], root["span"])
    assert followed["end"] - followed["start"] > 4_000_000
    assert (elsewhere["trace"], elsewhere["parent"]) == (PARENT.split("-")[1], PARENT.split("-")[2])
    assert elsewhere["end"] > elsewhere["start"]
    assert done.stdout.startswith(f"00-{root['trace']}-{root['span']}-")


def test_a_trace_directory_that_cannot_be_is_said_and_no_reason_to_fail(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    done = run(tmp_path, REKNIT_TRACE_DIR=str(tmp_path / "file" / "x"))
    assert done.returncode == 0
    assert "no trace file" in done.stderr


def test_spans_reach_a_collector_and_say_where_they_are_from(tmp_path: Path) -> None:
    with collector() as one:
        done = run(tmp_path, OTEL_EXPORTER_OTLP_ENDPOINT=one.url)
        assert done.returncode == 0, done.stderr
        assert sorted(s.name for s in one.spans) == NAMES
        assert {s.error for s in one.spans} == {"", "it broke"}
        about = one.spans[0].resource
    kind = (about["service.name"], about["service.namespace"], about["service.instance.id"])
    assert kind == ("reknit-test", "reknit", "me")
    assert about["service.version"] == importlib.metadata.version("reknit")
    assert (about["host.name"], about["host.ip"][0]) == (socket.gethostname(), about["ip"])
    assert about["host.id"]
    assert {key for key in about if key.startswith("reknit.")} == {"reknit.job"}


def test_the_standards_variables_change_the_kind_and_the_host_but_not_which_process_it_is(tmp_path: Path) -> None:
    said = {"OTEL_SERVICE_NAME": "training", "OTEL_RESOURCE_ATTRIBUTES": "host.name=h,service.instance.id=pod,team=a"}
    with collector() as one:
        run(tmp_path, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=f"{one.url}/v1/traces", **said)
        about = one.spans[0].resource
    assert (about["service.name"], about["host.name"], about["team"]) == ("training", "h", "a")
    assert about["service.instance.id"] == "me"


@pytest.mark.parametrize(
    ("said", "sent", "written"),
    [
        ({"OTEL_TRACES_SAMPLER": "always_off"}, [], NAMES),
        # whoever opened the trace elsewhere has decided that it is sampled
        ({"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0"}, ["elsewhere"], NAMES),
        ({"OTEL_TRACES_EXPORTER": "none"}, [], NAMES),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, NAMES, NAMES),
        ({"OTEL_TRACES_EXPORTER": "no-such"}, [], NAMES),
        ({"OTEL_SDK_DISABLED": "true"}, [], []),
    ],
)
def test_our_file_has_what_is_neither_sampled_nor_exported(
    tmp_path: Path, said: dict[str, str], sent: list[str], written: list[str]
) -> None:
    with collector() as one:
        done = run(tmp_path, OTEL_EXPORTER_OTLP_ENDPOINT=one.url, REKNIT_TRACE_DIR=str(tmp_path / "traces"), **said)
        assert done.returncode == 0, done.stderr
        assert sorted(s.name for s in one.spans) == sent
    lines = [line for file in (tmp_path / "traces").glob("*") for line in file.read_text().splitlines()]
    assert sorted(json.loads(line)["name"] for line in lines) == written


def test_the_scripts_random_numbers_are_left_alone(tmp_path: Path) -> None:
    """Workers seed them alike: they would have the same ids, and train with other numbers than without traces."""
    code = """
import random
from reknit.runtime import telemetry
telemetry.setup("t")
random.seed(1)
before = random.getstate()
ids = {telemetry.Root("x").trace}
telemetry.Root("y").send()
telemetry.flush()  # tries again after a while: how long, is drawn
print(random.getstate() == before)
random.seed(1)
print(len(ids | {telemetry.Root("x").trace}))
"""
    with collector(busy=True) as one:
        env = {"PATH": "/usr/bin:/bin", "OTEL_EXPORTER_OTLP_ENDPOINT": one.url}
        assert subprocess.check_output([sys.executable, "-c", code], env=env, text=True) == "True\n2\n"
        assert len(one.refused) > 1  # it was tried again


def test_the_console_is_an_exporter_too(tmp_path: Path) -> None:
    done = run(tmp_path, OTEL_TRACES_EXPORTER="console")
    assert '"name": "happened"' in done.stdout


def test_spans_reach_a_collector_that_speaks_grpc(tmp_path: Path) -> None:
    grpc = pytest.importorskip("grpc", reason="reknit[grpc] is not installed")
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

    names: list[str] = []

    class Collector(service.TraceServiceServicer):
        def Export(self, request: Any, context: Any) -> ExportTraceServiceResponse:  # noqa: N802 - its name there
            names.extend(s.name for r in request.resource_spans for scope in r.scope_spans for s in scope.spans)
            return ExportTraceServiceResponse()

    server = grpc.server(ThreadPoolExecutor(1))
    service.add_TraceServiceServicer_to_server(Collector(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        where = {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}"}
        done = run(tmp_path, **where)
    finally:
        server.stop(None).wait()
    assert sorted(names) == NAMES, done.stderr


def test_a_collector_that_is_away_does_not_hold_up_the_end(tmp_path: Path) -> None:
    began = time.monotonic()
    done = run(tmp_path, OTEL_EXPORTER_OTLP_ENDPOINT="http://127.0.0.1:1")
    assert done.returncode == 0
    assert time.monotonic() - began < 30.0


_FORK = """
import os
from opentelemetry import trace
from reknit.runtime import telemetry
telemetry.setup("reknit-parent")
if os.fork() == 0:
    telemetry.setup("reknit-child")
    telemetry.Root("child").send()
    os._exit(0)
os.wait()
telemetry.Root("parent").send()
print(type(trace.get_tracer_provider()).__name__)
"""


def test_a_fork_has_a_file_of_its_own_and_the_scripts_provider_is_left_alone(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", _FORK],
        env={"PATH": "/usr/bin:/bin", "REKNIT_TRACE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    names = {json.loads(file.read_text())["name"]: file.name for file in tmp_path.iterdir()}
    assert set(names) == {"parent", "child"}
    assert names["child"].startswith("reknit-child-")
    assert done.stdout.strip() == "ProxyTracerProvider"
