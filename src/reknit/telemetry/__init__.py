"""Distributed tracing. Each incident, such as a worker failure, is one trace across processes.

A trace has one `Root` span. A trace about a worker is started by a different process, so that the
root is not lost if the worker crashes. Any process that has the trace's W3C `traceparent` can `add`
a completed span. Without `setup`, or with an empty `traceparent`, these calls do nothing. Times are
Unix nanoseconds, and the names of attributes get the prefix `reknit.`.

A viewer labels a row with the span's service and name. The service is therefore the subject, such
as `worker a-1`, even if another process records the span. The name comes from a fixed set, so that
it can be searched for. All roots have the service `reknit`, and all other spans are their children.

Each span is appended to a JSON Lines file as soon as it ends, regardless of sampling. Only if the
`OTEL_*` variables configure an exporter does a process import OpenTelemetry, which is slow.
"""

from __future__ import annotations

import atexit
import importlib.util
import json
import os
import re
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import xxhash

from reknit._utils import log, state_files

if TYPE_CHECKING:
    from .exporters import Exporters

_MAX_FILE_BYTES = 16 << 20
TRACE_DIR = "REKNIT_TRACE_DIR"

Value = str | int | float | bool

_TRACEPARENT = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")
_TRACE_ID = slice(3, 35)
_MIN_SPAN_NANOSECONDS = 1000  # A span must be longer than an instant root, or Jaeger shifts it.

_recorder: _Recorder | None = None


class _Recorder:
    """The destinations of this process's spans."""

    def __init__(self, service: str, instance: str, attributes: Mapping[str, str]) -> None:
        self.pid = os.getpid()
        name = f"{service.partition(' ')[0]}-{self.pid}"
        self._process = {"service": service, "instance": instance or name, "pid": self.pid}
        self._has_warned = False
        self._file = None
        if directory := os.environ.get(TRACE_DIR):
            path = Path(directory, f"{name}.jsonl")
            self._file = state_files.LogFile(path, _MAX_FILE_BYTES, self._warn)
        self.exporters: Exporters | None = None
        if names := exporter_names(os.environ):
            from .exporters import Exporters  # noqa: PLC0415 - imports the SDK

            self.exporters = Exporters(
                names, _protocol(os.environ), service, instance or name, _prefixed(attributes)
            )
            atexit.register(flush)

    def record(self, span: dict[str, Any], parent: str = "") -> None:
        if self._file:
            self._file.write(f"{json.dumps(self._process | span, default=str)}\n".encode())
        if self.exporters:
            self.exporters.export(span, parent)

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.get("telemetry").warning("failed to write to the trace file", reason=str(error))


def setup(service: str, *, instance: str = "", **attributes: str) -> None:
    """Start recording if the environment enables it. Only the first call after a fork counts.

    `service` is the default subject of the spans, and `instance` identifies the process.
    """
    global _recorder  # noqa: PLW0603 - one for each process
    if _is_disabled(os.environ) or (_recorder and _recorder.pid == os.getpid()):
        return
    if os.environ.get(TRACE_DIR) or exporter_names(os.environ):
        _recorder = _Recorder(service, instance, attributes)


class Root:
    """The root span of a trace. It is not recorded until `send` or `end` is called.

    Args:
        name: The span's name, such as `incident (node lost)`.
        at: Its start. 0 means now.
        error: The error message, if the span represents a failure.
        attributes: Its attributes.
        named: A string from which the IDs are derived, so that several processes can use the same
            trace without communicating. Only one of them should record the root.
    """

    def __init__(
        self,
        name: str,
        *,
        at: int = 0,
        error: str = "",
        attributes: Mapping[str, Value] | None = None,
        named: str = "",
    ) -> None:
        # The module `random` belongs to the script, which seeds it identically in all workers.
        seed = named.encode() or secrets.token_bytes()
        trace_id = xxhash.xxh3_128_hexdigest(seed)
        span_id = xxhash.xxh3_64_hexdigest(seed, seed=1)
        self._span = _describe(name, at or time.time_ns(), error, attributes)
        self._span.update(trace=trace_id, span=span_id, parent="", service="reknit")
        self.trace = ""  # The `traceparent`, unless tracing is disabled.
        if _recorder:
            is_sampled = not _recorder.exporters or _recorder.exporters.samples(trace_id, name)
            self.trace = f"00-{trace_id}-{span_id}-{is_sampled:02x}"

    def send(self) -> None:
        """Record the span and export it now, so that it arrives before its children."""
        self.end()
        if _recorder and _recorder.exporters:
            _recorder.exporters.start_flush()

    def end(self, at: int = 0) -> None:
        """Record the span, to be exported with the next batch. Without `at`, it has no duration."""
        if _recorder and "end" not in self._span:
            self._span["end"] = at or self._span["start"]
            _recorder.record(self._span)


def add(
    trace: str,
    name: str,
    start: int,
    end: int,
    *,
    error: str = "",
    attributes: Mapping[str, Value] | None = None,
    service: str = "",
) -> None:
    """Record a completed child of the root with the `traceparent` `trace`, if that is valid."""
    if _recorder and (root := _TRACEPARENT.fullmatch(trace)):
        span = _describe(name, start, error, attributes)
        end = max(end, start + _MIN_SPAN_NANOSECONDS)
        span.update(trace=root[1], span=secrets.token_hex(8), parent=root[2], end=end)
        if service:
            span["service"] = service
        _recorder.record(span, trace)


def same(first: str, second: str) -> bool:
    """Return whether two `traceparent` values belong to the same trace."""
    return first[_TRACE_ID] == second[_TRACE_ID]


def flush(timeout: float = 2.0) -> None:
    """Wait at most `timeout` seconds each for the recorded spans to be exported and written."""
    if _recorder:
        if _recorder.exporters and _recorder.pid == os.getpid():  # A fork has no flushing thread.
            _recorder.exporters.flush(timeout)
        state_files.writer.flush(timeout)


def _describe(
    name: str, start: int, error: str, attributes: Mapping[str, Value] | None
) -> dict[str, Any]:
    return {
        "name": name,
        "start": start,
        "attributes": _prefixed(attributes or {}),
        "status": "error" if error else "unset",
        "reason": error,
    }


def _prefixed(attributes: Mapping[str, Value]) -> dict[str, Value]:
    return {f"reknit.{key}": value for key, value in attributes.items()}


# OpenTelemetry's environment variables


def exporter_names(env: Mapping[str, str]) -> list[str]:
    """Return the configured exporters. The default is `otlp` if an OTLP endpoint is set.

    The specification would export to localhost instead, where most users run no collector.
    """
    if names := env.get("OTEL_TRACES_EXPORTER", "").replace(",", " ").split():
        return [name for name in names if name != "none"]
    return ["otlp"] if _otlp_setting(env, "ENDPOINT") else []


def configuration_warning(env: Mapping[str, str]) -> str:
    """Return a one-line warning if the OTLP configuration looks wrong, and "" otherwise."""
    if _is_disabled(env) or "otlp" not in exporter_names(env):
        return ""
    protocol = _protocol(env)
    address = _otlp_setting(env, "ENDPOINT")
    if protocol == "grpc":
        if importlib.util.find_spec("grpc") is None:
            return (
                "no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL=grpc needs `pip install "
                "'reknit[grpc]'`; or set it to http/protobuf and send to port 4318"
            )
        if re.search(":4318(/|$)", address):
            return (
                f"traces may not arrive: the protocol is gRPC, but {address} is the standard HTTP "
                "port; use port 4317"
            )
    elif protocol != "http/protobuf":
        return (
            f"no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL={protocol} is not supported; set it "
            "to http/protobuf or grpc"
        )
    elif re.search(":4317(/|$)", address):
        return (
            f"traces may not arrive: the protocol is HTTP, but {address} is the standard gRPC "
            "port; use port 4318, or set OTEL_EXPORTER_OTLP_PROTOCOL=grpc"
        )
    return ""


def _is_disabled(env: Mapping[str, str]) -> bool:
    return env.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def _protocol(env: Mapping[str, str]) -> str:
    return _otlp_setting(env, "PROTOCOL").strip() or "http/protobuf"


def _otlp_setting(env: Mapping[str, str], name: str) -> str:
    return env.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or env.get(f"OTEL_EXPORTER_OTLP_{name}", "")
