"""An OTLP/HTTP collector for tests that stores the spans that it receives.

`moved` reports the spans that Jaeger's clock skew adjustment would shift.
"""

from __future__ import annotations

import dataclasses
import gzip
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Status


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
    """A received span. IDs are hexadecimal, and times are nanoseconds since the Unix epoch."""

    trace: str
    span: str
    parent: str
    name: str
    resource: dict[str, Any]
    start: int
    end: int
    attributes: dict[str, Any]
    error: str
    """The error message, or an empty string if the span's status is not an error."""

    @property
    def service(self) -> str:
        return self.resource.get("service.name", "")

    @property
    def instance(self) -> str:
        return self.resource.get("service.instance.id", "")

    @property
    def host(self) -> str:
        """The value by which Jaeger 2 identifies the span's host."""
        ips = self.resource.get("host.ip") or [""]
        return self.resource.get("host.id") or ips[0] or self.resource.get("host.name", "")

    @property
    def old_host(self) -> str:
        """The value by which Jaeger 1 identifies the span's host."""
        return self.resource.get("ip", "")


class Collector:
    """An HTTP server that receives and stores spans.

    Attributes:
        url: The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    """

    def __init__(self, *, busy: bool = False) -> None:
        self._busy = busy
        self._lock = threading.Lock()
        self._spans: list[Span] = []
        self.refused: list[str] = []
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                collector._handle(self)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.05,), daemon=True
        )
        self._thread.start()

    def _handle(self, request: BaseHTTPRequestHandler) -> None:
        body = request.rfile.read(int(request.headers["Content-Length"]))
        encoding = request.headers.get("Content-Encoding", "")
        kind = request.headers.get("Content-Type", "")
        response = b""
        if self._busy:
            self.refused.append("busy")
            request.send_response(503)
            request.send_header("Content-Length", "0")
            request.end_headers()
            return
        try:
            assert request.path == "/v1/traces", request.path
            assert kind == "application/x-protobuf", kind
            spans = _spans_of(gzip.decompress(body) if encoding == "gzip" else body)
        except Exception as error:  # noqa: BLE001 - The error is recorded for the test and returned as HTTP 400.
            with self._lock:
                self.refused.append(f"{type(error).__name__}: {error}")
            request.send_response(400)
        else:
            with self._lock:
                # Exporters resend spans after a timeout, so ignore duplicates.
                self._spans += [span for span in spans if span not in self._spans]
            response = ExportTraceServiceResponse().SerializeToString()
            request.send_response(200)
            request.send_header("Content-Type", "application/x-protobuf")
        request.send_header("Content-Length", str(len(response)))
        request.end_headers()
        request.wfile.write(response)

    @property
    def spans(self) -> list[Span]:
        """All spans that have been received so far."""
        with self._lock:
            return list(self._spans)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(5.0)


@contextmanager
def collector(*, busy: bool = False) -> Iterator[Collector]:
    """Yield a collector, and close it on exit.

    A busy collector responds to every request with HTTP 503.
    """
    instance = Collector(busy=busy)
    try:
        yield instance
    finally:
        instance.close()


def _spans_of(body: bytes) -> list[Span]:
    request = ExportTraceServiceRequest.FromString(body)
    found = []
    for group in request.resource_spans:
        resource = _plain(group.resource.attributes)
        found += [
            Span(
                trace=span.trace_id.hex(),
                span=span.span_id.hex(),
                parent=span.parent_span_id.hex(),
                name=span.name,
                resource=resource,
                start=span.start_time_unix_nano,
                end=span.end_time_unix_nano,
                attributes=_plain(span.attributes),
                error=(span.status.message or "error")
                if span.status.code == Status.STATUS_CODE_ERROR
                else "",
            )
            for scope in group.scope_spans
            for span in scope.spans
        ]
    return found


def _plain(pairs: Sequence[KeyValue]) -> dict[str, Any]:
    return {pair.key: _value(pair.value) for pair in pairs}


def _value(value: AnyValue) -> Any:
    kind = str(value.WhichOneof("value"))
    return (
        [_value(v) for v in value.array_value.values]
        if kind == "array_value"
        else getattr(value, kind)
    )


def moved(spans: Sequence[Span], host: Callable[[Span], str]) -> dict[str, int]:
    """Return the spans for which Jaeger warns about clock skew, with the adjustment of each in
    nanoseconds.

    Jaeger compares a span with its parent only if their hosts differ or are unknown. A span that is
    longer than its parent may end later but must not start earlier. Any other span must be within
    its parent, or Jaeger centers it.

    Args:
        spans: The spans of one trace.
        host: Returns the identity of a span's host.
    """
    ids = {span.span: span for span in spans}
    found: dict[str, int] = {}
    for span in spans:
        parent = ids.get(span.parent)
        if parent is None or (host(span) == host(parent) and host(span)):
            continue
        slack = (parent.end - parent.start) - (span.end - span.start)
        early = parent.start - span.start
        if early > 0 or (slack >= 0 and span.end > parent.end):
            found[f"{span.instance} {span.name}"] = early + max(slack, 0) // 2
    return found
