"""The process of a reduction server.

A reduction server adds the gradients that workers upload. This process *offers* the server to each
run of its job, by publishing its address in `ReductionServerJoined`. On SIGTERM, it *drains* the
server: the workers finish their current all-reduce (a *round*) and disconnect.

Only the discovery of a server needs the broker. Workers that know its address keep using it during
a broker outage.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
import os
import signal
import time

from reknit import telemetry
from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, Unauthorized, UsageError
from reknit.bus.bus import Bus, Received
from reknit.bus.service_runner.service import run_process
from reknit.config.child_process_env import REDUCTION_SERVER, ServerContext, from_env
from reknit.config.home import secret_check
from reknit.events import (
    JobFinished,
    JobSubmitted,
    ReductionServerJoined,
    ReductionServerLeft,
    ServerHeartbeat,
    heartbeats,
)
from reknit.job.run import lifecycle
from reknit.network.links.mutual_tls import MutualTls

from .server import ReductionServer, RoundReport

NAME = "reduction"
_CONNECT_TIMEOUT = 60.0
_FLUSH_TIMEOUT = 2.0
_DRAIN_POLL_INTERVAL = 0.02
# Seconds between two successful rounds that are traced. Every failed round is traced.
_TRACE_INTERVAL = 10.0

_log = log.get(NAME)


def main() -> None:
    """Run the server until SIGTERM or SIGINT."""
    run_process(NAME, _run())


async def _run() -> None:
    context = from_env(REDUCTION_SERVER, ServerContext)
    log.setup(NAME, server=context.name)
    telemetry.setup(f"reknit-{NAME}", instance=context.name, job=context.job)
    bus = await Bus.connect(context.endpoint, source=context.name, timeout=_CONNECT_TIMEOUT)
    try:
        await _Service(context, bus).run()
    finally:
        await bus.close()
        telemetry.flush()


class _Service:
    """Connects a `ReductionServer` to the event log of its job.

    `run` replays the log, and then offers the server to the current run and to each later run. A
    signal or `_fail` makes it drain and close the server. All methods run on the event loop.
    """

    def __init__(self, context: ServerContext, bus: Bus) -> None:
        self._context = context
        self._bus = bus
        tls = None
        if context.endpoint.key:
            tls = MutualTls(context.endpoint.key, context.job, context.encrypt_links)
        tracer = _RoundTracer(context.name)
        self._server = ReductionServer(
            context.job, context.name, context.secret, context.host, tls=tls, on_round=tracer.trace
        )
        self._submitted: JobSubmitted | None = None
        self._run_finished = False
        self._replay_done = False
        # Whether this server's offer has been read back from the event log.
        self._own_offer_seen = False
        self._stop = asyncio.Event()
        self._error: ReknitError | None = None

    async def run(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._stop.set)
        try:
            async with Tasks() as tasks:
                await self._bus.follow(
                    self._on_event, job=self._context.job, areas=("job", "reduction")
                )
                self._replay_done = True
                self._bus.add_new_log_callback(self._forget_run)
                self._offer()
                if self._error is None:
                    _log.info("ready", job=self._context.job, address=self._server.address)

                sending = tasks.start(self._send_heartbeats())
                await self._stop.wait()
                if self._error is not None:
                    sending.cancel()  # The name may now belong to another server.
                await self._drain()
        finally:
            await asyncio.to_thread(self._server.close)
        if self._error is not None:
            raise self._error

    def _forget_run(self) -> None:
        self._submitted = None
        self._own_offer_seen = False

    def _on_event(self, received: Received) -> None:
        run = self._submitted.run if self._submitted is not None else ""
        match event := received.event:
            case JobSubmitted() if lifecycle.is_run_start(event, run, over=self._run_finished):
                self._submitted = event
                self._run_finished = False
                self._offer()
            case JobFinished() if lifecycle.is_run_end(event, run, over=self._run_finished):
                self._run_finished = True
            case ReductionServerJoined(server=self._context.name) if self._replay_done:
                self._on_offer_with_own_name(event)

    def _on_offer_with_own_name(self, offer: ReductionServerJoined) -> None:
        """Stop this server if another server has published a later offer under the same name.

        If A and then B offer the same name, both read the offers in that order. A reads B's offer
        after its own, and exits. B reads A's offer before its own, and ignores it. A restarted
        server thus replaces its predecessor.
        """
        if offer.address == self._server.address:
            self._own_offer_seen = True
        elif self._own_offer_seen:
            message = (
                f"another reduction server, at {offer.address}, has taken the name {offer.server!r}"
            )
            self._fail(UsageError(message, hint="give each server its own name with --name"))

    def _offer(self) -> None:
        """Offer this server to the job's current run, if there is one."""
        context = self._context
        submitted = self._submitted
        if not self._replay_done or self._stop.is_set():
            return
        if submitted is None or self._run_finished:
            return
        if submitted.mode != "ring":
            # The server keeps running, because the job's next run may use ring mode.
            _log.warning(
                "this server is idle, because only a job that runs with --ring uses it",
                job=context.job,
            )
            return

        expected = submitted.secret_check
        if expected and expected != secret_check(context.secret, context.job):
            message = f"this server's secret does not match the secret of job {context.job!r}"
            hint = "pass the same --secret-file or REKNIT_SECRET as on the job's nodes"
            self._fail(Unauthorized(message, hint=hint))
            return

        offer = ReductionServerJoined(
            run=submitted.run, server=context.name, address=self._server.address, pid=os.getpid()
        )
        self._bus.post(context.job, offer)

    def _fail(self, error: ReknitError) -> None:
        self._error = error
        self._stop.set()

    async def _send_heartbeats(self) -> None:
        server = self._server
        while True:
            heartbeat = ServerHeartbeat(
                server=self._context.name,
                address=server.address,
                draining=server.draining,
                workers=server.workers,
                **dataclasses.asdict(server.counters),
            )
            await self._bus.send_heartbeat(self._context.job, heartbeat)
            await asyncio.sleep(heartbeats.INTERVAL)

    async def _drain(self) -> None:
        """Make the workers disconnect after their round, and wait up to the grace period."""
        context = self._context
        server = self._server
        server.draining = True
        if self._submitted is not None:
            left = ReductionServerLeft(
                run=self._submitted.run, server=context.name, address=server.address
            )
            self._bus.post(context.job, left)

        deadline = time.monotonic() + context.grace
        while server.workers and time.monotonic() < deadline:  # noqa: ASYNC110 - Other threads change the number.
            await asyncio.sleep(_DRAIN_POLL_INTERVAL)
        await self._bus.flush(_FLUSH_TIMEOUT)
        _log.info("stopped", **dataclasses.asdict(server.counters))


class _RoundTracer:
    """Traces all failed rounds and a sample of the rest. It runs on the threads of the rounds."""

    def __init__(self, server: str) -> None:
        self._server = server
        # A race between two threads only traces one more round, so this needs no lock.
        self._traced_at = -math.inf

    def _should_trace(self, report: RoundReport) -> bool:
        if report.error:
            return True
        return time.monotonic() - self._traced_at >= _TRACE_INTERVAL

    def trace(self, report: RoundReport) -> None:
        if not self._should_trace(report):
            return

        self._traced_at = time.monotonic()
        attributes: dict[str, telemetry.Value] = {
            "server": self._server,
            "terms": len(report.round.terms),
            "chunks": len(report.round.chunks),
            "bytes": sum(size for _, size in report.round.chunks),
        }
        root = telemetry.Root(
            "reduction.round", at=report.start, error=report.error, attributes=attributes
        )
        root.end()
        telemetry.add(
            root.trace,
            "reduction.add",
            report.start,
            report.end,
            error=report.error,
            attributes=attributes,
        )
