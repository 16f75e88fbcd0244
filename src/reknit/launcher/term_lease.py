"""Keeps two runs of a job from writing to its checkpoint directory at the same time.

The launchers keep three kinds of files in that directory:

* The run's *mark* shows a node that it shares the directory with the submitting node.
* The term's *record* names the run that holds the term. A launcher *claims* a term by creating it.
* Each launcher's lease shows a competing command that the term is still in use.

For example, run A holds term 3 when the same job is submitted again as run B. B watches the leases
in `wait_for_next_term`. If A keeps training and renews them, B is refused. If A is suspended, its
leases expire, and B claims term 4. When A continues, its next renewal finds that it has been
*superseded*, and its launcher requests the end of the run. See docs/design/membership.md.
"""

from __future__ import annotations

import asyncio
import functools
import os
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path

from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import call_with_retries, in_thread
from reknit.config.home import ProcessId
from reknit.events import JobSubmitted
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.terms import EXPIRY_SECONDS, LauncherLease, LeaseState, LeaseWatch

from .job_name import restart_count

_POLL_INTERVAL = 0.5
_NOTICE_DELAY = 1.5  # Shorter waits for the previous run print no message.


class TermLease:
    """One launcher's lease. Its methods block on the storage, and must not run concurrently."""

    def __init__(self, job: str, node: str, broker: str, *, is_submitter: bool) -> None:
        self.claimed_event_log: str | None = None  # The log for which this launcher has a term.
        self._job = job
        self._is_submitter = is_submitter
        self._holder = secrets.token_hex(8)
        self._renewals = 0  # Changes the file, so that its readers need no synchronized clock.
        process = ProcessId.of(os.getpid())
        slurm_job, slurm_restarts = _slurm_allocation()
        self._content = functools.partial(
            LauncherLease,
            node=node,
            broker=broker,
            slurm_job=slurm_job,
            slurm_restarts=slurm_restarts,
            machine=_machine(),
            pid=process.pid,
            started=process.started,
        )

    def renew(self, spec: JobSubmitted, event_log: str, state: LeaseState) -> bool:
        """Renew the lease and claim the run's term. Return False if the run is superseded."""
        records, term = RunRecords.of(spec, self._job), spec.term
        if not records.is_marked(spec.run, has_term=term is not None):
            if not self._is_submitter and self.claimed_event_log is None:
                return True  # This node has a separate directory, whose terms belong to other runs.
            # The storage was full when the run was submitted, or a purge has removed the mark.
            records.mark(spec.run, has_term=term is not None)
        if term is None:
            return True

        standing = records.standing(spec, event_log)
        if standing == "superseded":
            self.remove(spec)
            return False
        # `read_leases` requires that the lease is written before the term is claimed.
        self._renewals += 1
        records.renew(term, self._holder, self._content(renewals=self._renewals, state=state))
        # Each launcher completes the idempotent claim once, even if the run already holds the term.
        if standing != "held" or self.claimed_event_log != event_log:
            if not records.claim(spec, event_log):
                return False
            self.claimed_event_log = event_log
        return True

    def remove(self, spec: JobSubmitted) -> None:
        """Remove the lease, so that the next submission need not wait for it to expire."""
        if spec.term is not None:
            RunRecords.of(spec, self._job).release(spec.term, self._holder)


async def wait_for_next_term(
    spec: JobSubmitted, job: str, broker: str, notify: Callable[[str], None], *, is_optional: bool
) -> int | None:
    """Wait until the job's latest term is no longer alive, and return the number of the next one.

    If the term stays alive, raise `UsageError`, or return None if a term `is_optional`.
    """
    root = spec.checkpoint_dir
    watch = LeaseWatch()
    started = time.monotonic()
    has_notified = False
    while True:
        latest, leases = await in_thread(call_with_retries, lambda: read_leases(root, job), root)
        waited = time.monotonic() - started
        watch.observe(leases, waited)
        # Live nodes of the previous run may reconnect to this broker until the join timeout.
        verdict = watch.verdict(
            broker, awaits_survivors=waited < (spec.join_timeout or JOIN_TIMEOUT)
        )
        if verdict == "free":
            return int(latest) + 1
        if verdict == "refuse":
            assert watch.renewed_lease
            if is_optional:
                return None
            hint = "choose another name with --job, or stop that run first"
            if spec.max_nodes > 1:
                hint = f"to join it, every node needs REKNIT_SECRET and the same flags; or {hint}"
            raise UsageError(
                f"job {job!r} is already running on {watch.renewed_lease.node}, with checkpoints "
                f"in {root}",
                hint=hint,
            )
        if waited >= _NOTICE_DELAY and not has_notified:
            has_notified = True
            notify(
                f"waiting for the previous run of job {job} to reconnect or exit; if it has "
                f"crashed, this takes {EXPIRY_SECONDS:g} s"
            )
        await asyncio.sleep(_POLL_INTERVAL)


def has_live_term(
    checkpoint_dir: str,
    job: str,
    notify: Callable[[str], None],
    is_void: Callable[[LauncherLease], bool] = lambda _lease: False,
) -> bool:
    """Wait until the leases of a job are renewed or expire, and return whether one was renewed.

    `is_void` selects the leases of launchers that the caller knows to be lost.
    """
    watch = LeaseWatch()
    while True:
        _, leases = read_leases(checkpoint_dir, job)
        leases = {name: lease for name, lease in leases.items() if not (lease and is_void(lease))}
        if leases and watch.read_at is None:
            notify(f"checking for up to {EXPIRY_SECONDS:g} s whether job {job} is still running")
        watch.observe(leases, time.monotonic())
        verdict = watch.verdict(broker="", awaits_survivors=False)
        if verdict != "wait":
            return verdict == "refuse"
        time.sleep(_POLL_INTERVAL)


def read_leases(checkpoint_dir: str, job: str) -> tuple[int, dict[str, LauncherLease | None]]:
    """Return the latest term and its leases, except those of launchers that have died."""
    records = RunRecords.at(checkpoint_dir, job)
    # A launcher writes its lease before it claims a term. Reading the term first therefore
    # guarantees that the lease of a newly claimed term is found.
    latest = records.latest_term()
    leases = records.leases(latest)
    return latest, {name: lease for name, lease in leases.items() if not _has_died(lease)}


def _has_died(lease: LauncherLease | None) -> bool:
    """Return whether a lease's launcher is known to have exited."""
    if lease is None:
        return False
    job, restarts = _slurm_allocation()
    if job and lease.slurm_job == job and lease.slurm_restarts < restarts:
        return True  # If its node was only cut off, the next term fences its writes.
    if lease.machine is None or lease.machine != _machine():
        return False
    return not ProcessId(pid=lease.pid, started=lease.started).alive


def _slurm_allocation() -> tuple[str | None, int]:
    job = os.getenv("SLURM_JOB_ID")
    return job and f"{os.getenv('SLURM_CLUSTER_NAME')}/{job}", restart_count()


@functools.cache
def _machine() -> str | None:
    """Return a value that is equal for processes that can see each other's PIDs."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespace = Path("/proc/self/ns/pid").stat().st_ino
        return f"{socket.gethostname()}/{boot}/{namespace}/{os.getuid()}"
    except OSError:
        return None
