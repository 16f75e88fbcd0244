"""Traces: one for each story that a run has to tell, through every process that has a part in it.

A story is a `Root`: a moment, what happened in it, and its traceparent. It is sent at once, and what happens to a
worker is opened by a process that outlives it: no trace is left without its beginning. All else is `add(trace, …)`: a
span that is over, below the root, from any process that was told the traceparent. Without `setup`, or with an empty
traceparent, all of it does nothing and costs next to nothing.

Why the root has no length, and why nothing is nested deeper: what follows from a death takes place after it, on other
hosts. Jaeger takes a short span that lies outside of a longer parent on another host for a wrong clock and moves it.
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

from . import environment

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

    from .span_exporters import TraceIds

TRACE_DIR = "REKNIT_TRACE_DIR"
Value = str | int | float | bool
_W3C = TraceContextTextMapPropagator()
_provider: TracerProvider | None = None
_tracer: otel.Tracer = otel.NoOpTracer()
_ids: TraceIds | None = None
_owner = 0  # pid of the process that made it: a fork must not write into its parent's file


def setup(service: str, *, instance: str = "", **ours: str) -> None:
    """Begin to record spans of this process, if the environment asks for it; a second call changes nothing.

    After a fork, not before. `service` is the kind of process, `instance` which of them; `ours`: job, run, node,
    worker.
    """
    global _provider, _tracer, _owner, _ids  # noqa: PLW0603 - one provider a process
    if _provider is not None and _owner == os.getpid():
        return
    directory = os.environ.get(TRACE_DIR, "")
    if environment.disabled(os.environ) or not (directory or environment.exporters(os.environ)):
        return
    from . import span_exporters  # noqa: PLC0415 - 100 ms that only those pay who record

    _provider = span_exporters.provider(service, instance, ours, directory=Path(directory) if directory else None)
    _ids = _provider.id_generator if isinstance(_provider.id_generator, span_exporters.TraceIds) else None
    _tracer = _provider.get_tracer("reknit")
    _owner = os.getpid()


class Root:
    """The beginning of a story; nothing is sent before `send`.

    `name` is what happened, e.g. `worker.died`, `at` when, in nanoseconds since the epoch, 0: now; `error` what went
    wrong, "" if nothing did. The attributes are ours, without their prefix `reknit.`. What several processes know of
    without a word is `named`: the same name is the same trace, and one of them sends the root.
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
        # an empty context: a span that the user's script has open in this thread is no parent of ours
        with _ids.named(named) if named and _ids is not None else contextlib.nullcontext():
            self._span = _start(name, Context(), self._at, error, attributes or {})
        carrier: dict[str, str] = {}
        _W3C.inject(carrier, otel.set_span_in_context(self._span, Context()))
        self.trace = carrier.get("traceparent", "")  # the traceparent to pass on, "" if nothing is recorded

    def send(self) -> None:
        """Record it, and let the collector have it before anything that follows."""
        if self.trace:
            self.end()
            threading.Thread(target=flush, name="trace", daemon=True).start()

    def end(self) -> None:
        """Record it; the collector gets it with whatever is sent next."""
        self._span.end(self._at)


def add(
    trace: str, name: str, began: int, ended: int, *, error: str = "", attributes: Mapping[str, Value] | None = None
) -> None:
    """Record a span that is over, below the root of a trace; nothing if `trace` is no traceparent."""
    context = context_from(trace)
    if context:
        # longer than its root: see above
        _start(name, context, began, error, attributes or {}).end(max(ended, began + 1000))


def same(one: str, other: str) -> bool:
    """True if two traceparents are of one trace."""
    return one[3:35] == other[3:35]


def context_from(trace: str) -> Context:
    """Return a context whose current span is the remote one of a traceparent; an empty context if it is not valid."""
    # printable: its pattern takes one with the end of a line behind it too
    return _W3C.extract({"traceparent": trace} if trace.isprintable() else {}, Context())


def flush(timeout: float = 2.0) -> None:
    """Send what is not sent yet to the collector; files have everything already."""
    if _provider is not None:
        _provider.force_flush(int(timeout * 1000))


def _start(name: str, context: Context, at: int, error: str, attributes: Mapping[str, Value]) -> otel.Span:
    ours = {f"reknit.{key}": value for key, value in attributes.items()}
    span = _tracer.start_span(name, context, attributes=ours, start_time=at)
    if error:
        span.set_status(otel.Status(otel.StatusCode.ERROR, error))
    return span
