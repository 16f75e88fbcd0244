"""The process of a reduction server.

It *offers* the server to each run of its job, by publishing its address. Workers that know the
address keep using it during a broker outage. On SIGTERM, the process *drains* the server: the
workers finish their current round and disconnect.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time

from reknit import telemetry
from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, Unauthorized, UsageError
from reknit._utils.version import VERSION, mismatch_error
from reknit.bus.bus import Bus, Received
from reknit.bus.service import run_process
from reknit.config.child_process_env import REDUCTION_SERVER, ServerContext, from_env
from reknit.config.home import secret_check
from reknit.events import (
    JobSubmitted,
    ReductionServerJoined,
    ReductionServerLeft,
    ServerHeartbeat,
    heartbeats,
)
from reknit.job.run import lifecycle
from reknit.network.links.listener import Identity
from reknit.network.links.mutual_tls import MutualTls

from .server import ReductionServer

NAME = "reduction"
_CONNECT_TIMEOUT = 60.0
_FLUSH_TIMEOUT = 2.0
_DRAIN_POLL_INTERVAL = 0.02
_log = log.get(NAME)


def main() -> None:
    """Run the server until SIGTERM or SIGINT."""
    run_process(NAME, _run())


async def _run() -> None:
    context = from_env(REDUCTION_SERVER, ServerContext)
    log.setup(NAME, server=context.name)
    telemetry.setup(f"reknit-{NAME}", instance=context.name, job=context.job)
    tls = MutualTls.of(context)
    bus = await Bus.connect(context.endpoint, source=context.name, timeout=_CONNECT_TIMEOUT)
    try:
        identity = Identity(context.job, context.name, context.secret, context.host, tls)
        with contextlib.closing(ReductionServer(identity)) as server:
            await _Service(context, bus, server).run()
    finally:
        await bus.close()
        telemetry.flush()


class _Service:
    """Follows the runs of a job, and offers a server to each of them."""

    def __init__(self, context: ServerContext, bus: Bus, server: ReductionServer) -> None:
        self._context = context
        self._bus = bus
        self._server = server
        self._run_state = lifecycle.RunState()
        self._replay_done = False
        self._own_offer_seen = False
        self._stop = asyncio.Event()
        self._error: ReknitError | None = None

    async def run(self) -> None:
        context, bus, server = self._context, self._bus, self._server
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._stop.set)
        await bus.follow(self._on_event, job=context.job, areas=("job", "reduction"))
        self._replay_done = True
        bus.add_new_log_callback(self._forget_run)
        self._offer()
        if self._error is None:
            _log.info("ready", job=context.job, address=server.address)

        async with Tasks() as tasks:
            tasks.start(self._send_heartbeats())
            await self._stop.wait()
            server.draining = True
            if run := self._run_state.run:
                left = ReductionServerLeft(run=run, server=context.name, address=server.address)
                bus.post(context.job, left)
            deadline = time.monotonic() + context.grace
            while server.clients and time.monotonic() < deadline:  # noqa: ASYNC110 - Other threads remove them.
                await asyncio.sleep(_DRAIN_POLL_INTERVAL)
            await bus.flush(_FLUSH_TIMEOUT)
        _log.info("stopped", **server.counters)
        if self._error is not None:
            raise self._error

    def _forget_run(self) -> None:
        self._run_state = lifecycle.RunState()
        self._own_offer_seen = False

    def _on_event(self, received: Received) -> None:
        event = received.event
        self._run_state = lifecycle.apply_event(self._run_state, event, received.seq)
        match event:
            case JobSubmitted() if event is self._run_state.spec:  # It has started a run.
                self._offer()
            case ReductionServerJoined(server=self._context.name) if self._replay_done:
                # Two servers with one name read their offers in the same order, and the earlier
                # one exits. A restarted server thus replaces its predecessor.
                if event.address == self._server.address:
                    self._own_offer_seen = True
                elif self._own_offer_seen:
                    self._error = UsageError(
                        f"another reduction server, at {event.address}, has taken the name "
                        f"{event.server!r}",
                        hint="give each server its own name with --name",
                    )
                    self._stop.set()

    def _offer(self) -> None:
        context, submitted = self._context, self._run_state.spec
        if not self._replay_done or self._stop.is_set() or not submitted or self._run_state.end:
            return
        if submitted.mode != "ring":
            # The server keeps running, because the job's next run may use ring mode.
            _log.warning(
                "this server is idle, because only a job that runs with --ring uses it",
                job=context.job,
            )
        elif submitted.version != VERSION:
            job = f"job {context.job!r}"
            self._error = mismatch_error(job, submitted.version, "this server", VERSION)
            self._stop.set()
        elif submitted.secret_check not in ("", secret_check(context.secret, context.job)):
            self._error = Unauthorized(
                f"this server's secret does not match the secret of job {context.job!r}",
                hint="pass the same --secret-file or REKNIT_SECRET as on the job's nodes",
            )
            self._stop.set()
        else:
            offer = ReductionServerJoined(
                run=submitted.run,
                server=context.name,
                address=self._server.address,
                pid=os.getpid(),
            )
            self._bus.post(context.job, offer)

    async def _send_heartbeats(self) -> None:
        server = self._server
        while self._error is None:  # After an error, the name may belong to another server.
            heartbeat = ServerHeartbeat(
                server=self._context.name,
                address=server.address,
                draining=server.draining,
                workers=len(server.clients),
                **server.counters,
            )
            await self._bus.send_heartbeat(self._context.job, heartbeat)
            await asyncio.sleep(heartbeats.INTERVAL)
