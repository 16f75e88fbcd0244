"""Keeps two runs of a job from writing to its checkpoint directory at the same time.

A term is the period in which one run, controlled by one event log, may commit and delete the job's
checkpoints. The launchers keep three kinds of files in the checkpoint directory:

* The run's *mark* shows a node that it shares the directory with the submitting node.
* The term's *record* names the run that holds the term. A launcher *claims* a term by creating it.
* Each launcher renews a *lease*, which shows a competing command that the term is still in use.

For example, run A holds term 3 when the same job is submitted again as run B. B watches the leases
in `wait_for_next_term`. If A keeps training and renews them, B is refused. If A is suspended, its
leases expire, and B claims term 4. When A continues, its next renewal finds that it has been
*superseded*, and its launcher requests the end of the run. See docs/design/runs.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple
from urllib.parse import urlsplit

from reknit._utils.errors import ReknitError, UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import LISTING_TIMEOUT, RETRY_PAUSE, call_with_retries, in_thread
from reknit.config.home import ProcessId
from reknit.deploy.control_plane import Notify
from reknit.deploy.local_addresses import is_loopback
from reknit.events import JobSubmitted
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.resume import RunRecord
from reknit.job.run.terms import (
    EXPIRY_SECONDS,
    RENEW_SECONDS,
    LauncherLease,
    LeaseState,
    LeaseWatch,
)

from .run_spec import LaunchSpec

_POLL_INTERVAL = 0.5  # Seconds between readings of the previous run's leases.
_NOTICE_DELAY = 1.5  # Shorter waits for the previous run print no message.
_RELEASE_TIMEOUT = 2.0  # This can be short, because a lease that is not removed expires.
_RECORD_TIMEOUT = 15.0  # Seconds for which `record_completion` retries.
# An outage of the storage delays the recovery from a lost log by this much.
_RECOVERY_READ_TIMEOUT = 2.0

_Renewal = Literal["held", "superseded", "no term"]


class RunView(NamedTuple):
    """What a launcher currently knows about its run."""

    spec: JobSubmitted
    event_log: str  # The incarnation of the event log that has stored `spec`.
    state: LeaseState  # The state of this node.


def broker_key(url: str) -> str:
    """Return a value that is equal for all launchers that expect their broker at the same place."""
    is_local = is_loopback(urlsplit(url).hostname or "")
    host = socket.gethostname() if is_local else ""
    return hashlib.sha256(f"{host}/{url}".encode()).hexdigest()[:16]


async def wait_for_next_term(
    launch: LaunchSpec, broker: str, notify: Callable[[str], None], *, is_independent: bool
) -> int | None:
    """Wait until the job's latest term is no longer alive, and return the number of the next one.

    If the latest term stays alive, return None for a command that `is_independent`, which resumes
    nothing and can run without a term.

    Raises:
        UsageError: If the latest term stays alive and the command is not independent.
        StoreUnreachable: If the checkpoint directory cannot be read for a long time.
    """
    spec = launch.spec
    join_timeout = spec.join_timeout or JOIN_TIMEOUT
    watch = LeaseWatch()
    started = time.monotonic()
    has_notified = False
    while True:
        read = functools.partial(_read_leases, spec.checkpoint_dir, launch.job)
        latest, leases = await in_thread(call_with_retries, read, spec.checkpoint_dir)
        waited = time.monotonic() - started
        watch = watch.with_reading(leases, waited)

        # Live nodes of the previous run may reconnect to this broker until the join timeout.
        verdict = watch.verdict(broker, awaits_survivors=waited < join_timeout)
        if verdict == "free":
            return int(latest) + 1
        if verdict == "refuse":
            assert watch.renewed_lease is not None
            if is_independent:
                return None
            raise UsageError(
                f"job {launch.job!r} is already running on {watch.renewed_lease.node}, with "
                f"checkpoints in {spec.checkpoint_dir}",
                hint="choose another name with --job, or stop that run first",
            )

        if waited >= _NOTICE_DELAY and not has_notified:
            has_notified = True
            notify(
                f"waiting for the previous run of job {launch.job} to reconnect or exit; if it has "
                f"crashed, this takes {EXPIRY_SECONDS:g} s"
            )
        await asyncio.sleep(_POLL_INTERVAL)


def has_live_term(checkpoint_dir: str, job: str, notify: Callable[[str], None]) -> bool:
    """Wait until the leases of a job are renewed or expire, and return whether one was renewed."""
    watch = LeaseWatch()
    while True:
        _, leases = _read_leases(checkpoint_dir, job)
        if leases and watch.read_at is None:
            notify(f"checking for up to {EXPIRY_SECONDS:g} s whether job {job} is still running")
        watch = watch.with_reading(leases, time.monotonic())
        verdict = watch.verdict(broker="", awaits_survivors=False)
        if verdict != "wait":
            return verdict == "refuse"
        time.sleep(_POLL_INTERVAL)


async def read_own_record(spec: JobSubmitted, job: str) -> RunRecord | None:
    """Return a run's latest record, or None if it has none or the storage is slow to respond."""
    with contextlib.suppress(ReknitError, OSError):
        async with asyncio.timeout(_RECOVERY_READ_TIMEOUT):
            record: RunRecord | None = await in_thread(
                lambda: RunRecords.of(spec, job).latest_of(spec)
            )
            return record
    return None


def _read_leases(checkpoint_dir: str, job: str) -> tuple[int, dict[str, LauncherLease | None]]:
    """Return the latest term and its leases, except those of local launchers that have died."""
    records = RunRecords.at(checkpoint_dir, job)
    # A launcher writes its lease before it claims a term. Reading the term first therefore
    # guarantees that the lease of a newly claimed term is found.
    latest = records.latest_term()
    leases = records.leases(latest)
    return latest, {name: lease for name, lease in leases.items() if not _has_died(lease)}


def _has_died(lease: LauncherLease | None) -> bool:
    """Return whether a lease's launcher has exited, which is known only on the same machine."""
    if lease is None or lease.machine is None or lease.machine != _machine():
        return False
    return not ProcessId(pid=lease.pid, started=lease.started).alive


@functools.cache
def _machine() -> str | None:
    """Return a value that is equal for processes that can see each other's PIDs."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespace = Path("/proc/self/ns/pid").stat().st_ino
        return f"{socket.gethostname()}/{boot}/{namespace}/{os.getuid()}"
    except OSError:
        return None


class TermLease:
    """Claims the term of this launcher's run and renews its lease, in the background.

    The constructor starts the renewal task, so it needs a running event loop. Call `wait_for_claim`
    before starting workers, `record_completion` if the run completes, and `release` last. The
    callbacks run on the event loop, and all storage access runs in threads.

    Args:
        launch: This launcher's command.
        node: The name of this node in the run.
        broker: The result of `broker_key`.
        observe: Returns the launcher's current view of its run.
        on_superseded: Called at each renewal that finds that the run has lost its term.
        notify: Prints a message.

    Attributes:
        is_superseded: Whether the latest successful renewal found that the run has lost its term.
    """

    def __init__(
        self,
        launch: LaunchSpec,
        node: str,
        broker: str,
        *,
        observe: Callable[[], RunView],
        on_superseded: Callable[[], None],
        notify: Notify,
    ) -> None:
        self.is_superseded = False
        self._job = launch.job
        self._observe = observe
        self._on_superseded = on_superseded
        self._notify = notify
        self._writer = _LeaseWriter(launch, node, broker)
        self._is_released = False
        self._renewal_due = asyncio.Event()
        self._first_attempt_done = asyncio.Event()
        self._task = asyncio.create_task(self._renew_until_released())

    async def wait_for_claim(self) -> None:
        """Wait until the first attempt to claim the term has ended, or has timed out.

        Check `is_superseded` afterwards. During a storage outage, this returns without a claim, so
        that training can start while the renewal task retries.
        """
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._first_attempt_done.wait(), LISTING_TIMEOUT)

    def renew_now(self) -> None:
        """Renew the lease early, because the run's term or this node's state has changed."""
        self._renewal_due.set()

    async def record_completion(self, *, left_loop_early: bool) -> None:
        """Record that the run has completed, and whether the same command resumes it."""
        spec, event_log, _ = self._observe()

        def record() -> None:
            RunRecords.of(spec, self._job).record_completion(
                spec.run, event_log, left_loop_early=left_loop_early
            )

        try:
            await in_thread(call_with_retries, record, spec.checkpoint_dir, _RECORD_TIMEOUT)
        except (ReknitError, OSError) as error:
            self._notify(
                f"failed to mark the run as completed, so the same command may resume it: {error}",
                warning=True,
            )

    async def release(self) -> None:
        """Remove the lease, so that the next submission need not wait for it to expire."""
        if self._is_released:
            return
        self._is_released = True
        self._renewal_due.set()
        await asyncio.wait({self._task}, timeout=_RELEASE_TIMEOUT)
        self._task.cancel()

    async def _renew_until_released(self) -> None:
        """Renew the lease periodically and after `renew_now`, and remove it after `release`."""
        is_failing = False
        while not self._is_released:
            self._renewal_due.clear()
            view = self._observe()
            try:
                renewal = await in_thread(self._writer.renew, view)
            except (ReknitError, OSError) as error:
                if not is_failing and not self._writer.has_claimed(view.event_log):
                    self._notify(
                        f"failed to record the run, which its checkpoints need; retrying: {error}",
                        warning=True,
                    )
                is_failing = True
            else:
                is_failing = False
                self._handle_renewal(renewal, view.event_log)
            self._first_attempt_done.set()

            pause = RETRY_PAUSE if is_failing else RENEW_SECONDS
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._renewal_due.wait(), pause)

        with contextlib.suppress(ReknitError, OSError):  # The lease then expires.
            await in_thread(self._writer.remove, self._observe().spec)

    def _handle_renewal(self, renewal: _Renewal, event_log: str) -> None:
        # If the broker lost its event log during the renewal, a new log may have continued this
        # run in the next term. A result about the old term must not end the run.
        self.is_superseded = renewal == "superseded" and self._observe().event_log == event_log
        if self.is_superseded:
            self._on_superseded()


class _LeaseWriter:
    """Writes one launcher's lease, and its run's mark and claim, to the checkpoint directory.

    `renew` and `remove` block on the storage. The class needs no lock, because only the renewal
    task uses it, and that task awaits each call.
    """

    def __init__(self, launch: LaunchSpec, node: str, broker: str) -> None:
        self._job = launch.job
        self._requested_run = launch.spec.run
        process = ProcessId.of(os.getpid())
        self._new_lease = functools.partial(
            LauncherLease,
            node=node,
            broker=broker,
            machine=_machine(),
            pid=process.pid,
            started=process.started,
        )
        # Distinguishes this launcher's lease from those of the run's other nodes.
        self._holder = secrets.token_hex(8)
        # Changes the lease at each renewal, so that readers need no synchronized clock.
        self._renewals = 0
        # The event log whose term this launcher has claimed.
        self._claimed_event_log: str | None = None

    def has_claimed(self, event_log: str) -> bool:
        """Return whether this launcher has claimed a term for the given event log."""
        return self._claimed_event_log == event_log

    def renew(self, view: RunView) -> _Renewal:
        """Renew the lease and claim the term, if this node takes part in one."""
        spec, event_log, state = view
        records = RunRecords.of(spec, self._job)
        is_submitter = spec.run == self._requested_run
        if spec.term is None:  # Such a run needs only its mark.
            if is_submitter and not records.is_marked(spec.run, has_term=False):
                records.mark(spec.run, has_term=False)
            return "no term"
        if not self._ensure_marked(records, spec, is_submitter=is_submitter):
            return "no term"

        standing = records.standing(spec, event_log)
        if standing == "superseded":
            records.release(spec.term, self._holder)
            return "superseded"

        # `_read_leases` requires that the lease is written before the term is claimed.
        self._renewals += 1
        records.renew(
            spec.term, self._holder, self._new_lease(renewals=self._renewals, state=state)
        )
        if standing == "held" and self.has_claimed(event_log):
            return "held"
        # The term is still "claimable", or this launcher has not completed its idempotent claim.
        if not records.claim(spec, event_log):
            # A later renewal that finds the run superseded removes the lease, as does `remove`.
            return "superseded"
        self._claimed_event_log = event_log
        return "held"

    def _ensure_marked(
        self, records: RunRecords, spec: JobSubmitted, *, is_submitter: bool
    ) -> bool:
        """Return whether this node's directory has the run's mark, after restoring a lost one.

        The mark proves that the directory is shared with the submitting node. Only that node, or a
        node that has already claimed a term in this directory, may therefore restore it.
        """
        if not records.is_marked(spec.run):
            if self._claimed_event_log is None and not is_submitter:
                # This node has a separate directory, whose terms belong to other runs.
                return False
            # The storage was full when the run was submitted, or a purge has removed the mark.
            records.mark(spec.run)
        return True

    def remove(self, spec: JobSubmitted) -> None:
        """Remove the lease, if the run has a term."""
        if spec.term is not None:
            RunRecords.of(spec, self._job).release(spec.term, self._holder)
