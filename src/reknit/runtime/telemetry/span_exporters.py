"""Where spans go: a file of JSON lines that is ours, and whatever OpenTelemetry's own variables name.

The file has one line a span, written as the span ends: it is there even if the process is killed a moment later. It is
written whatever is sampled and exported; collectors get what `OTEL_TRACES_SAMPLER`, `OTEL_TRACES_EXPORTER` and
`OTEL_EXPORTER_OTLP_*` say, which the SDK reads itself wherever it can.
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

from reknit.runtime import log

from . import environment
from ._compat import isolate_exporter_randomness
from .resource import resource_of

_log = log.get("telemetry")


def provider(service: str, instance: str, ours: Mapping[str, str], *, directory: Path | None) -> TracerProvider:
    """Return a provider for this process; not the global one, which belongs to the user's script."""
    made = TracerProvider(resource=resource_of(service, instance, ours), id_generator=TraceIds())
    if directory is not None:
        # set before the first tracer is made: tracers keep the sampler that they were made with
        made.sampler = _RecordAll(made.sampler)
        try:
            directory.mkdir(0o700, parents=True, exist_ok=True)
            made.add_span_processor(_File(directory / f"{service}-{os.getpid()}.jsonl"))
        except OSError as error:
            _log.warning("no trace file", directory=str(directory), reason=str(error))
    for exporter in _exporters(os.environ):
        # A collector that is away must not hold up the end of a process; who knows better has variables for both.
        delay = None if "OTEL_BSP_SCHEDULE_DELAY" in os.environ else 500
        patience = None if "OTEL_BSP_EXPORT_TIMEOUT" in os.environ else 2000
        made.add_span_processor(
            BatchSpanProcessor(exporter, schedule_delay_millis=delay, export_timeout_millis=patience)
        )
    isolate_exporter_randomness()
    return made


def _exporters(env: Mapping[str, str]) -> list[SpanExporter]:
    found = []
    for name in environment.exporters(env):
        try:
            found.append(_exporter(name, env))
        except Exception as error:  # noqa: BLE001 - another's code, and no reason to stop a training
            _log.warning("traces are not sent", exporter=name, reason=str(error))
    return found


def _exporter(name: str, env: Mapping[str, str]) -> SpanExporter:
    if name == "otlp":
        name = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}.get(environment.protocol(env), name)
    # the names that the SDK's packages register, and any other that is installed
    (entry, *_) = importlib.metadata.entry_points(group="opentelemetry_traces_exporter", name=name) or (None,)
    if entry is None:
        raise LookupError(f"no exporter {name!r} is installed")
    patient = not name.startswith("otlp") or "OTEL_EXPORTER_OTLP_TIMEOUT" in env
    made: SpanExporter = entry.load()(**({} if patient else {"timeout": 2}))
    return made


class TraceIds(RandomIdGenerator):
    """Generates random IDs, except for a named root span, whose IDs are derived from its name.

    The SDK's generator uses Python's global generator. Workers seed that identically, so their IDs would collide, and
    drawing from it would change what the script computes.
    """

    def __init__(self) -> None:
        self._wanted = threading.local()

    @contextlib.contextmanager
    def named(self, name: str) -> Iterator[None]:
        """Give the next trace, and the next span, of this thread the ids that follow from a name."""
        self._wanted.trace = xxhash.xxh3_128_intdigest(name.encode())
        self._wanted.span = xxhash.xxh3_64_intdigest(name.encode(), seed=1)
        try:
            yield
        finally:
            self._wanted.trace = self._wanted.span = 0

    def generate_trace_id(self) -> int:
        """Return the wanted one, or a random one."""
        wanted, self._wanted.trace = getattr(self._wanted, "trace", 0), 0
        return wanted or 1 + secrets.randbelow(2**128 - 1)

    def generate_span_id(self) -> int:
        """Return the wanted one, or a random one."""
        wanted, self._wanted.span = getattr(self._wanted, "span", 0), 0
        return wanted or 1 + secrets.randbelow(2**64 - 1)


class _RecordAll(Sampler):
    """What the chosen sampler drops is recorded all the same, but not sampled: the file has it, collectors do not."""

    def __init__(self, chosen: Sampler) -> None:
        self._chosen = chosen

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
        """Ask the chosen one."""
        result = self._chosen.should_sample(parent_context, trace_id, name, kind, attributes, links, trace_state)
        if result.decision is Decision.DROP:
            return SamplingResult(Decision.RECORD_ONLY, attributes, result.trace_state)
        return result

    def get_description(self) -> str:
        """Return the chosen one's."""
        return self._chosen.get_description()


class _File(SpanProcessor):
    """Appends one JSON line a span, in one write."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def on_end(self, span: ReadableSpan) -> None:
        """Write it."""
        try:
            os.write(self._file, (json.dumps(_plain(span)) + "\n").encode())
        except OSError as error:
            _log.warning("span not written", reason=str(error))


def _plain(span: ReadableSpan) -> dict[str, object]:
    """One span as plain values; times are nanoseconds since the epoch."""
    context, about = span.get_span_context(), span.resource.attributes
    return {
        "name": span.name,
        "service": about.get("service.name"),
        "instance": about.get("service.instance.id"),
        "pid": os.getpid(),
        "trace": f"{context.trace_id:032x}" if context else "",
        "span": f"{context.span_id:016x}" if context else "",
        "parent": f"{span.parent.span_id:016x}" if span.parent else "",
        "start": span.start_time,
        "end": span.end_time,
        "attributes": dict(span.attributes or {}),
        "status": span.status.status_code.name.lower(),
        "reason": span.status.description or "",
    }
