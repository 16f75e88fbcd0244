"""Tests for tracing: root and child spans, the span file, collectors and OpenTelemetry's
environment variables.
"""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from reknit import telemetry
from reknit._utils.version import VERSION
from support.servers.collector import collector

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

_SPANS = """
import os, signal, sys, time
from pathlib import Path
from reknit import telemetry
telemetry.setup("reknit-test", instance="me", job="j", node="")
telemetry.setup("reknit-other")
root = telemetry.Root("root", error="test error", attributes={"n": 1})
telemetry.add(root.trace, "child", time.time_ns(), time.time_ns() + 5_000_000)
telemetry.add(sys.argv[1], "remote", time.time_ns(), 0, service="node n")
telemetry.add("", "orphan", time.time_ns(), time.time_ns())
telemetry.Root("unsent")
root.send()
print(root.trace, flush=True)
if sys.argv[2] == "kill":
    while sum(file.read_text().count("\\n") for file in Path("traces").glob("*")) < 3:
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)
telemetry.flush()
"""
NAMES = ["child", "remote", "root"]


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


def test_tracing_is_no_op_without_setup() -> None:
    root = telemetry.Root("x")
    root.send()
    assert root.trace == ""
    telemetry.add(PARENT, "y", 1, 2)
    telemetry.flush()


@pytest.mark.parametrize(
    "bad",
    [
        "",
        "x",
        PARENT[:-1],
        PARENT + "0",
        PARENT.upper(),
        PARENT + "\n",
        "00-" + "0" * 32 + "-" + "0" * 16 + "-01",
    ],
)
def test_invalid_traceparent_is_ignored(
    bad: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(telemetry.TRACE_DIR, str(tmp_path))
    monkeypatch.setattr(telemetry, "_recorder", None)
    telemetry.setup("test")
    telemetry.add(bad, "invalid", 1, 2)
    telemetry.add(PARENT, "valid", 1, 2)
    telemetry.flush(60)
    (file,) = tmp_path.glob("*.jsonl")
    assert json.loads(file.read_text())["name"] == "valid"


def test_span_file_does_not_need_opentelemetry(tmp_path: Path) -> None:
    done = run(tmp_path, REKNIT_TRACE_DIR=str(tmp_path), PYTHONPROFILEIMPORTTIME="1")
    assert "reknit.telemetry" in done.stderr
    assert "opentelemetry" not in done.stderr


@pytest.mark.parametrize("how", ["end", "kill"])
def test_spans_are_written_to_file_even_without_a_flush(tmp_path: Path, how: str) -> None:
    done = run(tmp_path, how, REKNIT_TRACE_DIR=str(tmp_path / "traces"))
    assert done.returncode == (-signal.SIGKILL if how == "kill" else 0), done.stderr
    (file,) = (tmp_path / "traces").iterdir()
    assert file.name.startswith("reknit-test-")
    spans = {(plain := json.loads(line))["name"]: plain for line in file.read_text().splitlines()}
    assert sorted(spans) == NAMES
    root, child, remote = spans["root"], spans["child"], spans["remote"]
    assert (root["parent"], root["status"], root["reason"]) == ("", "error", "test error")
    assert root["start"] == root["end"] <= child["start"]
    assert root["attributes"] == {"reknit.n": 1}
    assert [span["service"] for span in (root, child, remote)] == [
        "reknit",
        "reknit-test",
        "node n",
    ]
    assert root["instance"] == "me"
    assert (child["trace"], child["parent"]) == (root["trace"], root["span"])
    assert child["end"] - child["start"] > 4_000_000
    assert (remote["trace"], remote["parent"]) == (PARENT.split("-")[1], PARENT.split("-")[2])
    assert remote["end"] > remote["start"]
    assert done.stdout.startswith(f"00-{root['trace']}-{root['span']}-")


def test_unusable_trace_directory_is_logged_and_not_fatal(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    done = run(tmp_path, REKNIT_TRACE_DIR=str(tmp_path / "file" / "x"))
    assert done.returncode == 0
    assert "failed to write to the trace file" in done.stderr


def test_spans_reach_collector_with_resource_attributes(tmp_path: Path) -> None:
    with collector() as otlp:
        done = run(tmp_path, OTEL_EXPORTER_OTLP_ENDPOINT=otlp.url)
        assert done.returncode == 0, done.stderr
        assert sorted(s.name for s in otlp.spans) == NAMES
        assert {s.error for s in otlp.spans} == {"", "test error"}
        assert [s.service for s in otlp.spans] == ["reknit-test", "node n", "reknit"]
        attributes = otlp.spans[0].resource
    kind = (
        attributes["service.name"],
        attributes["service.namespace"],
        attributes["service.instance.id"],
    )
    assert kind == ("reknit-test", "reknit", "me")
    assert attributes["service.version"] == VERSION
    assert (attributes["host.name"], attributes["host.ip"][0]) == (
        socket.gethostname(),
        attributes["ip"],
    )
    assert attributes["host.id"]
    assert {key for key in attributes if key.startswith("reknit.")} == {"reknit.job"}


def test_otel_variables_override_service_name_and_host_but_not_instance_id(tmp_path: Path) -> None:
    variables = {
        "OTEL_SERVICE_NAME": "training",
        "OTEL_RESOURCE_ATTRIBUTES": "host.name=h,service.instance.id=pod,team=a",
    }
    with collector() as otlp:
        run(tmp_path, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=f"{otlp.url}/v1/traces", **variables)
        attributes = otlp.spans[0].resource
    assert (attributes["service.name"], attributes["host.name"], attributes["team"]) == (
        "training",
        "h",
        "a",
    )
    assert attributes["service.instance.id"] == "me"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "sent", "written"),
    [
        ({"OTEL_TRACES_SAMPLER": "always_off"}, [], NAMES),
        # The remote parent span is already marked as sampled.
        (
            {"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0"},
            ["remote"],
            NAMES,
        ),
        ({"OTEL_TRACES_EXPORTER": "none"}, [], NAMES),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, NAMES, NAMES),
        ({"OTEL_TRACES_EXPORTER": "no-such"}, [], NAMES),
        ({"OTEL_SDK_DISABLED": "true"}, [], []),
    ],
)
def test_span_file_ignores_sampler_and_exporter_settings(
    tmp_path: Path, variables: dict[str, str], sent: list[str], written: list[str]
) -> None:
    with collector() as otlp:
        done = run(
            tmp_path,
            OTEL_EXPORTER_OTLP_ENDPOINT=otlp.url,
            REKNIT_TRACE_DIR=str(tmp_path / "traces"),
            **variables,
        )
        assert done.returncode == 0, done.stderr
        assert sorted(s.name for s in otlp.spans) == sent
    lines = [
        line for file in (tmp_path / "traces").glob("*") for line in file.read_text().splitlines()
    ]
    assert sorted(json.loads(line)["name"] for line in lines) == written


def test_tracing_does_not_use_global_rng(tmp_path: Path) -> None:
    """Workers seed the global RNG identically, so using it would duplicate trace IDs and change
    training results.
    """
    code = """
import random
from reknit import telemetry
telemetry.setup("t")
random.seed(1)
before = random.getstate()
ids = {telemetry.Root("x").trace}
telemetry.Root("y").send()
telemetry.flush()  # The retry delay has random jitter.
print(random.getstate() == before)
random.seed(1)
print(len(ids | {telemetry.Root("x").trace}))
"""
    with collector(busy=True) as otlp:
        env = {"PATH": "/usr/bin:/bin", "OTEL_EXPORTER_OTLP_ENDPOINT": otlp.url}
        assert (
            subprocess.check_output([sys.executable, "-c", code], env=env, text=True) == "True\n2\n"
        )
        assert len(otlp.refused) > 1  # The export was retried.


def test_console_exporter(tmp_path: Path) -> None:
    done = run(tmp_path, OTEL_TRACES_EXPORTER="console")
    assert '"name": "root"' in done.stdout


def test_spans_reach_grpc_collector(tmp_path: Path) -> None:
    grpc = pytest.importorskip("grpc", reason="reknit[grpc] is not installed")
    from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

    names: list[str] = []

    class Collector(service.TraceServiceServicer):
        def Export(self, request: Any, context: Any) -> ExportTraceServiceResponse:  # noqa: N802 - name defined by gRPC
            names.extend(
                s.name
                for r in request.resource_spans
                for scope in r.scope_spans
                for s in scope.spans
            )
            return ExportTraceServiceResponse()

    server = grpc.server(ThreadPoolExecutor(1))
    service.add_TraceServiceServicer_to_server(Collector(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        where = {
            "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
        }
        done = run(tmp_path, **where)
    finally:
        server.stop(None).wait()
    assert sorted(names) == NAMES, done.stderr


def test_unavailable_collector_does_not_block_exit(tmp_path: Path) -> None:
    done = run(tmp_path, OTEL_EXPORTER_OTLP_ENDPOINT="http://127.0.0.1:1")
    assert done.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("last_line", ["telemetry.flush()", "pass"])
def test_process_exits_while_its_export_still_hangs(last_line: str) -> None:
    code = f"""
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from reknit import telemetry
export = OTLPSpanExporter.export
OTLPSpanExporter.export = lambda *args: (export(*args), print("export ended", flush=True))[0]
OTLPSpanExporter.shutdown = lambda *_: print("waited for the shutdown", flush=True)
telemetry.setup("t")
telemetry.Root("x").end()
{last_line}
"""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        env = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}",
            "OTEL_EXPORTER_OTLP_TIMEOUT": "10000",
            "PYTHONPATH": str(Path(telemetry.__file__).parents[2]),
        }
        assert subprocess.check_output([sys.executable, "-c", code], env=env, timeout=60) == b""
        silent.setblocking(False)
        silent.accept()[0].close()  # The export has started.


_FORK = """
import os
from opentelemetry import trace
from reknit import telemetry
telemetry.setup("reknit-parent")
if os.fork() == 0:
    telemetry.setup("reknit-child")
    telemetry.Root("child").send()
    telemetry.flush()
    os._exit(0)
os.wait()
telemetry.Root("parent").send()
print(type(trace.get_tracer_provider()).__name__)
"""


def test_forked_child_has_own_span_file_and_global_provider_is_unchanged(tmp_path: Path) -> None:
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
