"""Implements ``reknit.subscribe``, which lets a user's program receive the events of a job."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncGenerator
from pathlib import Path

from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Received
from reknit.config.resolve import resolve
from reknit.deploy.job_reader import open_job
from reknit.events import STABLE_EVENTS, Event, JobFinished, JobSubmitted, kind_of

_STABLE_KINDS = tuple(kind_of(event) for event in STABLE_EVENTS)


async def subscribe(
    *kinds: str,
    job: str | None = None,
    nats: str | os.PathLike[str] | None = None,
    checkpoint_dir: str | os.PathLike[str] | None = None,
) -> AsyncGenerator[Event, None]:
    """Yield the events of a job's latest run in order, and stop when that run has finished.

    The events that the run has already published come first, followed by new events as they are
    published. The subscription reconnects after a broker outage without skipping or repeating
    events, and follows the control plane to another node. If a run is interrupted without
    finishing, the subscription keeps waiting for the job to resume.

    Events that are published after the run has finished, such as the ``job-failed`` alert, may not
    be delivered. Subscribe to ``"job.finished"`` to learn a run's outcome.

    Args:
        *kinds: The names of the events to receive, such as ``"monitor.alert"`` or
            ``"checkpoint.committed"``. The default is all events in
            ``reknit.events.STABLE_EVENTS``.
        job: The name of the job. The default is ``REKNIT_JOB``, or else the most recent job.
        nats: The broker, as for the ``--nats`` option: a URL, the path of an ``endpoint.json``, or
            the path of a credentials file, for which the ``reader`` role is sufficient. The default
            is ``REKNIT_NATS``, or else the broker that the job uses on this machine.
        checkpoint_dir: The checkpoint directory of a job on other machines, whose secret is then
            read from ``REKNIT_SECRET`` or ``REKNIT_SECRET_FILE``. The default is
            ``REKNIT_CHECKPOINT_DIR``, or else the directory that the job uses on this machine.

    Yields:
        Instances of the event classes in ``reknit.events``, such as ``Alert``.

    Raises:
        UsageError: If a name in ``kinds`` is not a stable event, the job does not exist, or
            ``nats`` is invalid.
        ControlPlaneUnreachable: If the first connection to the broker fails, the broker rejects
            the credentials, or the run ends on another node while the subscription is disconnected.

    Example::

        async def print_alerts():
            async for alert in reknit.subscribe("monitor.alert", job="demo", nats="viewer.json"):
                print(alert.state, alert.alert, alert.reason)


        asyncio.run(print_alerts())
    """
    for kind in kinds:
        if kind not in _STABLE_KINDS:
            raise UsageError(
                f"cannot subscribe to {kind!r}",
                hint=did_you_mean(kind, _STABLE_KINDS, "stable events"),
            )

    kinds = kinds or _STABLE_KINDS
    # The job's own events are always needed, because they mark the start and the end of a run.
    areas = sorted({"job", *(kind.partition(".")[0] for kind in kinds)})
    broker = None if nats is None else os.fspath(nats)
    directory = None if checkpoint_dir is None else os.fspath(checkpoint_dir)
    flags = {"job": job, "nats": broker, "checkpoint_dir": directory}
    settings = resolve(flags, os.environ, Path.cwd())

    pending: deque[Event] = deque()
    changed = asyncio.Event()
    finished = False
    replaying = True

    def on_event(received: Received) -> None:
        nonlocal finished
        event = received.event
        if finished and not replaying:
            return
        if isinstance(event, JobSubmitted) and replaying:
            pending.clear()  # The events so far belong to an earlier run.
            finished = False
        elif isinstance(event, JobFinished):
            finished = True
        if kind_of(event) in kinds:
            pending.append(event)
        changed.set()

    async with open_job(settings) as reader:
        await reader.bus.follow(on_event, job=reader.job, areas=areas)
        replaying = False  # `follow` returns after it has delivered all stored events.
        while reader.live and not finished:
            if pending:
                yield pending.popleft()
            else:
                changed.clear()
                await reader.wait_for(changed.wait())
    # Disconnect before yielding the rest. A broker that was started only to read the event log
    # holds the job's lock.
    for event in pending:
        yield event
