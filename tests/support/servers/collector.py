"""An OTLP/HTTP collector for tests: takes what exporters send, as a real one would, and keeps the spans.

`moved` says which of them Jaeger would take for badly timed, by its own rule.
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
    """One span as it arrived; ids in hex, times in nanoseconds since the epoch."""

    trace: str
    span: str
    parent: str
    name: str
    resource: dict[str, Any]
    start: int
    end: int
    attributes: dict[str, Any]
    error: str
    """What went wrong, "" if the status is no error."""

    @property
    def service(self) -> str:
        return self.resource.get("service.name", "")

    @property
    def instance(self) -> str:
        return self.resource.get("service.instance.id", "")

    @property
    def host(self) -> str:
        """As Jaeger 2 tells hosts apart."""
        ips = self.resource.get("host.ip") or [""]
        return self.resource.get("host.id") or ips[0] or self.resource.get("host.name", "")

    @property
    def old_host(self) -> str:
        """As Jaeger 1 does."""
        return self.resource.get("ip", "")


class Collector:
    """What arrived at one address.

    Attributes:
        url: for `OTEL_EXPORTER_OTLP_ENDPOINT`.
        encodings: content encodings seen, "" for none.
    """

    def __init__(self, *, busy: bool = False) -> None:
        self._busy = busy
        self._lock = threading.Lock()
        self._spans: list[Span] = []
        self.encodings: set[str] = set()
        self.refused: list[str] = []
        collector = self

        class Door(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                collector._take(self)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Door)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True)
        self._thread.start()

    def _take(self, door: BaseHTTPRequestHandler) -> None:
        body = door.rfile.read(int(door.headers["Content-Length"]))
        encoding = door.headers.get("Content-Encoding", "")
        kind = door.headers.get("Content-Type", "")
        answer = b""
        if self._busy:
            self.refused.append("busy")
            door.send_response(503)
            door.send_header("Content-Length", "0")
            door.end_headers()
            return
        try:
            assert door.path == "/v1/traces", door.path
            assert kind == "application/x-protobuf", kind
            spans = _spans_of(gzip.decompress(body) if encoding == "gzip" else body)
        except Exception as error:  # noqa: BLE001 - told to the test, and to the exporter as the standard says
            with self._lock:
                self.refused.append(f"{type(error).__name__}: {error}")
            door.send_response(400)
        else:
            with self._lock:
                # an answer that comes too late has them sent again
                self._spans += [span for span in spans if span not in self._spans]
                self.encodings.add(encoding)
            answer = ExportTraceServiceResponse().SerializeToString()
            door.send_response(200)
            door.send_header("Content-Type", "application/x-protobuf")
        door.send_header("Content-Length", str(len(answer)))
        door.end_headers()
        door.wfile.write(answer)

    @property
    def spans(self) -> list[Span]:
        """All spans so far."""
        with self._lock:
            return list(self._spans)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(5.0)


@contextmanager
def collector(*, busy: bool = False) -> Iterator[Collector]:
    """A collector, closed at the end; a busy one asks to come again later."""
    one = Collector(busy=busy)
    try:
        yield one
    finally:
        one.close()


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
                error=(span.status.message or "error") if span.status.code == Status.STATUS_CODE_ERROR else "",
            )
            for scope in group.scope_spans
            for span in scope.spans
        ]
    return found


def _plain(pairs: Sequence[KeyValue]) -> dict[str, Any]:
    return {pair.key: _value(pair.value) for pair in pairs}


def _value(value: AnyValue) -> Any:
    kind = str(value.WhichOneof("value"))
    return [_value(v) for v in value.array_value.values] if kind == "array_value" else getattr(value, kind)


def moved(spans: Sequence[Span], host: Callable[[Span], str]) -> dict[str, int]:
    """Spans that Jaeger shows with a warning about clocks -> nanoseconds by which it would move them.

    It compares a span with its parent only if they are of different hosts (an unknown host is one of its own). One that
    is longer than its parent may end later, but not begin earlier; others must lie within, or are put in the middle.

    Args:
        spans: of one trace.
        host: how hosts are told apart.
    """
    ids = {span.span: span for span in spans}
    found: dict[str, int] = {}
    for span in spans:
        parent = ids.get(span.parent)
        if parent is None or (host(span) == host(parent) and host(span)):
            continue
        room = (parent.end - parent.start) - (span.end - span.start)
        early = parent.start - span.start
        if early > 0 or (room >= 0 and span.end > parent.end):
            found[f"{span.instance} {span.name}"] = early + max(room, 0) // 2
    return found
