"""Receives OTLP over HTTP, and passes the spans to Jaeger 1.31 in its Thrift format.

Usage: python otlp_relay.py [HOST:PORT [PORT_OF_JAEGER]]
"""

import gzip
import struct
import sys
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

I32, I64, STRING, STRUCT, LIST = 8, 10, 11, 12, 15
ADDRESS = sys.argv[1] if len(sys.argv) > 1 else ":4318"
JAEGER = f"http://127.0.0.1:{sys.argv[2] if len(sys.argv) > 2 else 14268}/api/traces"


def field(kind, number, value):
    if kind == STRING:
        value = struct.pack(">i", len(value.encode())) + value.encode()
    elif kind == LIST:
        value = struct.pack(">bi", STRUCT, len(value)) + b"".join(value)
    elif kind == I32 or isinstance(value, int):
        value = struct.pack(">i" if kind == I32 else ">q", value)
    return struct.pack(">bh", kind, number) + value


def record(*fields):
    return b"".join(field(*entry) for entry in fields) + b"\0"


def text(value):
    if value.HasField("array_value"):
        return ",".join(map(text, value.array_value.values))
    return str(getattr(value, value.WhichOneof("value") or "string_value"))


def tags(pairs):
    return [
        record((STRING, 1, key), (I32, 2, 0), (STRING, 3, value)) for key, value in pairs.items()
    ]


def convert(span):
    pairs = {entry.key: text(entry.value) for entry in span.attributes}
    if span.status.code == span.status.STATUS_CODE_ERROR:
        pairs |= {"otel.status_code": "ERROR", "otel.status_description": span.status.message}
    # A tag of type bool, as Jaeger's own receiver writes it.
    error = (
        [record((STRING, 1, "error"), (I32, 2, 2), (2, 5, b"\1"))]
        if "otel.status_code" in pairs
        else []
    )
    start, end = span.start_time_unix_nano // 1000, span.end_time_unix_nano // 1000
    return record(
        (I64, 1, span.trace_id[8:]),
        (I64, 2, span.trace_id[:8]),
        (I64, 3, span.span_id),
        (I64, 4, span.parent_span_id or 0),
        (STRING, 5, span.name),
        (I32, 7, 1),
        (I64, 8, start),
        (I64, 9, end - start),
        (LIST, 10, tags(pairs) + error),
    )


class Relay(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        for group in ExportTraceServiceRequest.FromString(body).resource_spans:
            pairs = {entry.key: text(entry.value) for entry in group.resource.attributes}
            process = record((STRING, 1, pairs.pop("service.name")), (LIST, 2, tags(pairs)))
            spans = [convert(span) for scope in group.scope_spans for span in scope.spans]
            batch = record((STRUCT, 1, process), (LIST, 2, spans))
            headers = {"Content-Type": "application/x-thrift"}
            urllib.request.urlopen(urllib.request.Request(JAEGER, batch, headers))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    host, _, port = ADDRESS.rpartition(":")
    ThreadingHTTPServer((host, int(port)), Relay).serve_forever()
