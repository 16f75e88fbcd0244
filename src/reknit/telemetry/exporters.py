"""Passes completed spans to OpenTelemetry's SDK, which samples and exports them."""

from __future__ import annotations

import importlib.metadata
import os
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import SynchronousMultiSpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.trace import StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from reknit._utils import log
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.version import VERSION

from ._compat import isolate_exporter_randomness

_OTLP_EXPORTERS = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}
_DEFAULT_OTLP_TIMEOUT = 2.0
# OpenTelemetry specifies the timeout in milliseconds, but its Python exporters read seconds. With
# the specified default of 10000, one request could block all exports for hours.
_MAX_OTLP_TIMEOUT = 30.0


class _RecordedIds(IdGenerator, threading.local):
    """Gives the SDK the IDs of the span that the current thread is exporting."""

    span: Mapping[str, Any]

    def generate_trace_id(self) -> int:
        return int(self.span["trace"], 16)

    def generate_span_id(self) -> int:
        return int(self.span["span"], 16)


class Exporters:
    """The tracer provider of this process. The global provider is left to the user's script."""

    def __init__(
        self,
        names: list[str],
        protocol: str,
        service: str,
        instance: str,
        attributes: Mapping[str, Any],
    ) -> None:
        self._ids = _RecordedIds()
        resource = _resource(service, instance, attributes)
        self._processors = SynchronousMultiSpanProcessor()  # type: ignore[no-untyped-call,unused-ignore]
        self.provider = TracerProvider(
            resource=resource,
            shutdown_on_exit=False,  # The shutdown would wait 30 s for a hanging collector.
            active_span_processor=self._processors,
            id_generator=self._ids,
        )
        self._tracers = {"": self.provider.get_tracer("reknit")}  # By the service of a span.
        for name in names:
            try:
                # The short defaults keep an unavailable collector from delaying the exit.
                processor = BatchSpanProcessor(
                    _exporter(_OTLP_EXPORTERS[protocol] if name == "otlp" else name, os.environ),
                    schedule_delay_millis=None if "OTEL_BSP_SCHEDULE_DELAY" in os.environ else 500,
                )
                self.provider.add_span_processor(processor)
            except Exception as error:  # noqa: BLE001 - third-party code must not stop training
                log.get("telemetry").warning(
                    "failed to create a trace exporter; its traces will not be sent",
                    exporter=name,
                    reason=str(error),
                )
        isolate_exporter_randomness()
        # The SDK ignores the timeout of a flush. The thread starts now, because Python 3.12 cannot
        # start one in an exit handler.
        self._flusher = BackgroundWriter("trace")
        self.start_flush()

    def start_flush(self) -> None:
        """Export the queued spans in the background."""
        self._flusher.submit(self.provider.force_flush)

    def flush(self, timeout: float) -> None:
        """Wait for the export of the queued spans, unless an earlier flush still hangs."""
        self.start_flush()
        self._flusher.flush(timeout)

    def samples(self, trace_id: str, name: str) -> bool:
        """Return whether `OTEL_TRACES_SAMPLER` selects a new trace."""
        result = self.provider.sampler.should_sample(Context(), int(trace_id, 16), name)
        return bool(result.decision.is_sampled())  # type: ignore[no-untyped-call,unused-ignore]

    def export(self, span: Mapping[str, Any], parent: str) -> None:
        """Queue a span in the format of the trace file, under the `traceparent` of its root."""
        self._ids.span = span
        # With a new context, a span of the user's script does not become the parent.
        context = TraceContextTextMapPropagator().extract({"traceparent": parent}, Context())
        service = span.get("service", "")
        if service not in self._tracers:  # The SDK has one service name for each provider.
            self._tracers[service] = TracerProvider(
                resource=self.provider.resource.merge(Resource({"service.name": service})),
                shutdown_on_exit=False,
                active_span_processor=self._processors,
                id_generator=self._ids,
            ).get_tracer("reknit")
        exported = self._tracers[service].start_span(
            span["name"], context, attributes=span["attributes"], start_time=span["start"]
        )
        if span["reason"]:
            exported.set_status(StatusCode.ERROR, span["reason"])
        exported.end(span["end"])


def _exporter(name: str, env: Mapping[str, str]) -> SpanExporter:
    # Entry points cover both the SDK's exporters and third-party ones.
    entries = importlib.metadata.entry_points(group="opentelemetry_traces_exporter")
    if name not in entries.names:
        raise LookupError(f"no exporter {name!r} is installed")
    create: Callable[..., SpanExporter] = entries[name].load()
    if not name.startswith("otlp"):
        return create()
    timeout = env.get("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT") or env.get("OTEL_EXPORTER_OTLP_TIMEOUT")
    return create(timeout=min(float(timeout or _DEFAULT_OTLP_TIMEOUT), _MAX_OTLP_TIMEOUT))


def _resource(service: str, instance: str, attributes: Mapping[str, Any]) -> Resource:
    addresses = _external_addresses() or ["127.0.0.1"]
    defaults: dict[str, Any] = {
        "service.name": service,
        "service.namespace": "reknit",
        "service.version": VERSION,
        "host.name": socket.gethostname(),
        "host.id": _machine_id(),
        "host.ip": addresses,
        # Jaeger before 2.0 identifies hosts only by this attribute when it adjusts for clock skew.
        "ip": addresses[0],
    }
    # The environment cannot override these, because all processes inherit the same variables.
    identity = {key: value for key, value in attributes.items() if value}
    identity |= {"service.instance.id": instance, "process.pid": os.getpid()}
    from_environment = OTELResourceDetector().detect()
    return Resource.create(defaults).merge(from_environment).merge(Resource(identity))


def _machine_id() -> str:
    for file in ("/etc/machine-id", "/var/lib/dbus/machine-id"):
        with suppress(OSError):
            if machine_id := Path(file).read_text().strip():
                return machine_id
    return socket.gethostname()  # Most containers have no ID.


def _external_addresses() -> list[str]:
    return [
        entry.address
        for interface in psutil.net_if_addrs().values()
        for entry in interface
        if entry.family in (socket.AF_INET, socket.AF_INET6)
        and not entry.address.startswith(("127.", "::1", "fe80:"))
    ]
