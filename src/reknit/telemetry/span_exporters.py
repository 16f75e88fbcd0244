"""Exports spans to a JSON Lines file and to the exporters configured by `OTEL_*` variables.

A thread appends each span to the file as soon as it ends, in case the process is killed. The file
contains every span regardless of sampling. Collectors receive spans according to
`OTEL_TRACES_SAMPLER`, `OTEL_TRACES_EXPORTER` and `OTEL_EXPORTER_OTLP_*`.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import secrets
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import xxhash
from opentelemetry.context import Context
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import Decision, Sampler, SamplingResult
from opentelemetry.trace import Link, SpanKind, TraceState
from opentelemetry.util.types import Attributes

from reknit._utils import log
from reknit._utils.state_files import LogFile

from . import environment
from ._compat import isolate_exporter_randomness
from .resource import build_resource

_OTLP_EXPORTERS = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}
_OTLP_TIMEOUT_VARIABLES = {"OTEL_EXPORTER_OTLP_TIMEOUT", "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT"}

_log = log.get("telemetry")


def provider(
    service: str, instance: str, reknit_attributes: Mapping[str, str], *, directory: Path | None
) -> TracerProvider:
    """Create a tracer provider for this process.

    The global provider is left to the user's script.
    """
    tracer_provider = TracerProvider(
        resource=build_resource(service, instance, reknit_attributes), id_generator=TraceIds()
    )
    if directory is not None:
        # Set this before creating a tracer, because tracers keep their initial sampler.
        tracer_provider.sampler = _RecordAll(tracer_provider.sampler)
        tracer_provider.add_span_processor(
            _FileProcessor(directory / f"{service}-{os.getpid()}.jsonl")
        )

    for exporter in _exporters(os.environ):
        # Use short default timeouts, so that an unavailable collector does not delay process exit.
        delay = None if "OTEL_BSP_SCHEDULE_DELAY" in os.environ else 500
        timeout_ms = None if "OTEL_BSP_EXPORT_TIMEOUT" in os.environ else 2000
        tracer_provider.add_span_processor(
            BatchSpanProcessor(
                exporter, schedule_delay_millis=delay, export_timeout_millis=timeout_ms
            )
        )
    isolate_exporter_randomness()
    return tracer_provider


def _exporters(env: Mapping[str, str]) -> list[SpanExporter]:
    exporters = []
    for name in environment.exporters(env):
        try:
            exporters.append(_exporter(name, env))
        except Exception as error:  # noqa: BLE001 - third-party code must not stop training
            _log.warning(
                "failed to create a trace exporter; its traces will not be sent",
                exporter=name,
                reason=str(error),
            )
    return exporters


def _exporter(name: str, env: Mapping[str, str]) -> SpanExporter:
    if name == "otlp":
        name = _OTLP_EXPORTERS.get(environment.protocol(env), name)

    # Entry points cover both the SDK's exporters and third-party ones.
    entries = importlib.metadata.entry_points(group="opentelemetry_traces_exporter")
    if name not in entries.names:
        raise LookupError(f"no exporter {name!r} is installed")

    options = {}
    if name.startswith("otlp") and _OTLP_TIMEOUT_VARIABLES.isdisjoint(env):
        options["timeout"] = 2
    exporter: SpanExporter = entries[name].load()(**options)
    return exporter


class _NextIds(threading.local):
    """The IDs that the current thread's next span gets instead of random ones."""

    trace: int | None = None
    span: int | None = None


class TraceIds(RandomIdGenerator):
    """Generates OpenTelemetry trace and span IDs, either randomly or deterministically from a name.

    The SDK's default generator uses Python's global RNG. All workers seed that identically, so
    their IDs would collide, and using it would change the script's random numbers.
    """

    def __init__(self) -> None:
        self._next = _NextIds()

    @contextlib.contextmanager
    def named(self, name: str) -> Iterator[None]:
        """Derive this thread's next trace ID and span ID from `name`."""
        self._next.trace = xxhash.xxh3_128_intdigest(name.encode())
        self._next.span = xxhash.xxh3_64_intdigest(name.encode(), seed=1)
        try:
            yield
        finally:
            self._next.trace = None
            self._next.span = None

    def generate_trace_id(self) -> int:
        """Return a random trace ID, or a deterministic one inside the `named` context manager."""
        trace_id = self._next.trace
        self._next.trace = None
        return _random_id(bits=128) if trace_id is None else trace_id

    def generate_span_id(self) -> int:
        """Return a random span ID, or a deterministic one inside the `named` context manager."""
        span_id = self._next.span
        self._next.span = None
        return _random_id(bits=64) if span_id is None else span_id


def _random_id(bits: int) -> int:
    return secrets.randbelow((1 << bits) - 1) + 1  # 0 is not a valid ID.


class _RecordAll(Sampler):
    """A sampler that records every span for the trace file, but exports only the sampled ones."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler

    def should_sample(  # noqa: PLR0917 - the SDK's signature
        self,
        parent_context: Context | None,
        trace_id: int,
        name: str,
        kind: SpanKind | None = None,
        attributes: Attributes | None = None,
        links: Sequence[Link] | None = None,
        trace_state: TraceState | None = None,
    ) -> SamplingResult:
        """Return the wrapped sampler's decision, with `DROP` replaced by `RECORD_ONLY`."""
        result = self._sampler.should_sample(
            parent_context, trace_id, name, kind, attributes, links, trace_state
        )
        if result.decision is Decision.DROP:
            return SamplingResult(Decision.RECORD_ONLY, attributes, result.trace_state)
        return result

    def get_description(self) -> str:
        """Return the description of the wrapped OpenTelemetry sampler."""
        return self._sampler.get_description()


class _FileProcessor(SpanProcessor):
    """A span processor that appends each span to a file as one line of JSON."""

    def __init__(self, path: Path) -> None:
        self._file = LogFile(path, on_error=self._warn_once)
        self._has_warned = False

    def _warn_once(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "failed to write to the trace file", file=str(self._file.path), reason=str(error)
            )

    def on_end(self, span: ReadableSpan) -> None:
        """Append a finished span to the trace file as one line of JSON."""
        self._file.write((json.dumps(_to_dict(span)) + "\n").encode())


def _to_dict(span: ReadableSpan) -> dict[str, object]:
    """Convert a span to a JSON-serializable dict, with times as Unix nanoseconds."""
    context = span.get_span_context()
    assert context is not None
    parent_id = f"{span.parent.span_id:016x}" if span.parent else ""
    resource_attributes = span.resource.attributes
    return {
        "name": span.name,
        "service": resource_attributes.get("service.name"),
        "instance": resource_attributes.get("service.instance.id"),
        "pid": os.getpid(),
        "trace": f"{context.trace_id:032x}",
        "span": f"{context.span_id:016x}",
        "parent": parent_id,
        "start": span.start_time,
        "end": span.end_time,
        "attributes": dict(span.attributes or {}),
        "status": span.status.status_code.name.lower(),
        "reason": span.status.description or "",
    }
