"""Distributed tracing with OpenTelemetry.

Each incident, such as a worker failure, is one trace across processes.

A trace starts with a `Root` span, which has no duration and is exported immediately. A trace about
a worker is started by a different process, so that the root span is not lost if the worker crashes.
Any process that has the trace's W3C `traceparent` value can call `add` to record a completed child
span. If `setup` has not been called or the `traceparent` is empty, these calls do nothing.

All spans are direct children of the root. Recovery happens after the failure and on other hosts,
and Jaeger would interpret a child span outside its parent's duration as clock skew and shift its
timestamps.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from opentelemetry import trace as otel
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from reknit._utils import state_files

from . import environment

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

    from .span_exporters import TraceIds

TRACE_DIR = "REKNIT_TRACE_DIR"
Value = str | int | float | bool
_W3C = TraceContextTextMapPropagator()
_MIN_SPAN_NANOSECONDS = 1000
# The position of the trace ID in a `traceparent`.
_TRACE_ID = slice(3, 35)
_provider: TracerProvider | None = None
_tracer: otel.Tracer = otel.NoOpTracer()
_ids: TraceIds | None = None
# The PID that created the provider. A forked child must not write to its parent's file.
_owner: int | None = None


def setup(service: str, *, instance: str = "", **reknit_attributes: str) -> None:
    """Start recording this process's spans if tracing is enabled in the environment.

    Repeated calls have no effect.

    Call this after forking. `service` is the kind of process, and `instance` identifies it among
    those of its kind. Keyword arguments such as `job`, `run`, `node` and `worker` become `reknit.*`
    resource attributes.
    """
    global _provider, _tracer, _owner, _ids  # noqa: PLW0603 - one provider per process
    if _provider is not None and _owner == os.getpid():
        return
    if environment.disabled(os.environ):
        return
    directory = Path(os.environ[TRACE_DIR]) if os.environ.get(TRACE_DIR) else None
    if directory is None and not environment.exporters(os.environ):
        return

    from . import span_exporters  # noqa: PLC0415 - is slow to import and is needed only for tracing

    _provider = span_exporters.provider(service, instance, reknit_attributes, directory=directory)
    assert isinstance(_provider.id_generator, span_exporters.TraceIds)
    _ids = _provider.id_generator
    _tracer = _provider.get_tracer("reknit")
    _owner = os.getpid()


class Root:
    """The root span of a trace. It is not recorded until `send` or `end` is called.

    Args:
        name: The span name, such as `worker.died`.
        at: Unix time in nanoseconds. 0 means now.
        error: The error message, if the span represents a failure.
        attributes: Span attributes, to which the prefix `reknit.` is added.
        named: A string from which the trace ID is derived, so that several processes can use the
            same trace without communicating. Only one of them should send the root.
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
        self._at = at or time.time_ns()
        with contextlib.ExitStack() as stack:
            if named and _ids is not None:
                stack.enter_context(_ids.named(named))
            # With an empty context, a span of the user's script does not become the parent.
            self._span = _start(name, Context(), self._at, error, attributes or {})

        carrier: dict[str, str] = {}
        _W3C.inject(carrier, otel.set_span_in_context(self._span, Context()))
        self.trace = carrier.get("traceparent", "")  # Empty if tracing is disabled.

    def send(self) -> None:
        """Record the root span and export it now, so that it arrives before its children."""
        if self.trace:
            self.end()
            threading.Thread(target=flush, name="trace", daemon=True).start()

    def end(self, at: int = 0) -> None:
        """Record the root span, to be exported with the next batch.

        It has a duration only if ``at`` is given.
        """
        self._span.end(at or self._at)


def add(
    trace: str,
    name: str,
    start: int,
    end: int,
    *,
    error: str = "",
    attributes: Mapping[str, Value] | None = None,
) -> None:
    """Record a completed span as a child of the root span with the `traceparent` `trace`.

    `start` and `end` are Unix times in nanoseconds. If `trace` is invalid, nothing is recorded.
    """
    context = context_from(trace)
    if context:
        # The span must be longer than its root, or Jaeger shifts it.
        end = max(end, start + _MIN_SPAN_NANOSECONDS)
        span = _start(name, context, start, error, attributes or {})
        span.end(end)


def same(first: str, second: str) -> bool:
    """Return whether two `traceparent` values belong to the same trace."""
    return first[_TRACE_ID] == second[_TRACE_ID]


def context_from(trace: str) -> Context:
    """Return a context for the span in a `traceparent`, which is empty if that is invalid."""
    # The propagator's regular expression would accept a trailing newline.
    if not trace.isprintable():
        return Context()
    return _W3C.extract({"traceparent": trace}, Context())


def flush(timeout: float = 2.0) -> None:
    """Export all pending trace spans to the OpenTelemetry collector and to the local trace file."""
    if _provider is not None:
        _provider.force_flush(int(timeout * 1000))
        state_files.writer.flush(timeout)


def _start(
    name: str, context: Context, at: int, error: str, attributes: Mapping[str, Value]
) -> otel.Span:
    reknit_attributes = {f"reknit.{key}": value for key, value in attributes.items()}
    span = _tracer.start_span(name, context, attributes=reknit_attributes, start_time=at)
    if error:
        span.set_status(otel.Status(otel.StatusCode.ERROR, error))
    return span
