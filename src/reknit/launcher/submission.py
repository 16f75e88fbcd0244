"""Requests a new run of a job from the membership service, or joins the current run.

If several nodes request a run at the same time, the service opens one of them, and the other nodes
join it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Sequence
from typing import Literal

import msgspec

from reknit._utils import log
from reknit._utils.errors import (
    CheckpointError,
    ControlPlaneUnreachable,
    LogReplaced,
    StoreUnreachable,
    UsageError,
)
from reknit._utils.formatting import format_count
from reknit._utils.output import Screen
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.deadline import call_with_retries, call_within, in_thread, list_within
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.latest import candidates, check_formats, run_of_listed
from reknit.checkpoint.lineage import Lineage, group_lineages, select_lineage
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import Listed
from reknit.checkpoint.run_record import RunRecords
from reknit.config.home import JobDirectory
from reknit.deploy.job_reader import ACTIVE_RUN, responding_nodes, run_service
from reknit.events import JobFinished, JobScaled, JobSubmitted, RunRequested, subscriptions
from reknit.job.run import history, lifecycle, resume
from reknit.job.run.lifecycle import ExitDecision, JoinDecision, JoiningNode, StartDecision
from reknit.job.run.resume import RunRecord
from reknit.job.sampling.sample_order import schedule_of
from reknit.job.status.worker_counts import format_worker_counts

from . import history_options
from .preflight import lasting_fault, wait_for_checkpoint_dir
from .run_spec import LaunchSpec, check_torch_connections
from .term_lease import next_term

_RETRY_INTERVAL = 0.2
# Seconds that an unfinished run's launchers have to reply before the run is replaced.
_LIVENESS_TIMEOUT = 3.0
# Seconds after which a launcher that waits for a new run checks the old one again.
_RECONSIDER_INTERVAL = 2.0
_FRESH_START_HINT = "add --resume never to start at step 0"
_NOT_SHARED = (
    "this node does not share the checkpoint directory {where} with the node that submitted the job, so reknit.State "
    "cannot save checkpoints; set --checkpoint-dir to a directory that all nodes mount, or to an object store"
)
_log = log.get("launcher")
_NOTICE_DELAY = 3.0  # Seconds of waiting for another launcher after which a notice is printed.


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """The run that this launcher belongs to, and its node name.

    `late` is set if the run has already finished.
    """

    spec: JobSubmitted
    node: str
    event_log: str  # The incarnation of the event log that has opened the run.
    late: JobFinished | None = None


class Submission:
    """One launcher's way into a run.

    The file lock that reserves this node's name is added to the exit stack `claims`. `broker` is a
    `broker_key`.
    """

    def __init__(
        self,
        bus: Bus,
        order: LaunchSpec,
        directory: JobDirectory,
        claims: contextlib.ExitStack,
        screen: Screen,
        *,
        broker: str,
        hosts_broker: bool,
    ) -> None:
        self._bus = bus
        self._order = order
        self._directory = directory
        self._claims = claims
        self._screen = screen
        self._broker = broker
        self._joining = JoiningNode(
            order.spec,
            order.node,
            bool(order.here.node),
            order.identity,
            order.rendezvous,
            hosts_broker,
        )
        self._run_state = lifecycle.RunState()
        # Set when a run is opened, or the event log is replaced.
        self._is_outdated = asyncio.Event()
        self._preparation: asyncio.Task[tuple[JobSubmitted, str]] | None = None
        self._expiry: asyncio.Task[int | None] | None = None
        self._notice = ""

    async def enter(self) -> Entry:
        """Wait until this node belongs to a run."""
        self._bus.on_new_log.append(self._on_new_log)
        subscription = await self._bus.follow(
            self._on_event, job=self._order.job, areas=subscriptions.for_submission(), abridged=True
        )
        started = time.monotonic()
        has_notified = False
        try:
            while True:
                self._claims.close()
                await subscription.caught_up.wait()
                self._is_outdated.clear()
                entry = await self._try_to_enter()
                if isinstance(entry, Entry):
                    return entry
                if (
                    entry == "name in use"
                    and not has_notified
                    and time.monotonic() - started > _NOTICE_DELAY
                ):
                    self._screen.note(
                        f"waiting for the previous launcher of node {self._order.node} to exit"
                    )
                    has_notified = True
        finally:
            self._bus.on_new_log.remove(self._on_new_log)
            self._invalidate()
            await subscription.stop()

    def _on_event(self, received: Received) -> None:
        self._run_state = lifecycle.read(self._run_state, received.event, received.seq)
        if isinstance(received.event, JobSubmitted):
            self._invalidate()

    def _on_new_log(self) -> None:
        self._run_state = lifecycle.RunState()
        self._invalidate()

    def _invalidate(self) -> None:
        self._is_outdated.set()
        for task in (self._preparation, self._expiry):
            if task is not None:
                task.cancel()
        self._expiry = None
        self._preparation = None

    async def _try_to_enter(self) -> Entry | Literal["name in use", "undecided"]:
        order = self._order
        run_state = self._run_state
        event_log = self._bus.event_log_id
        decision = await self._decide(run_state)
        rejoins = isinstance(decision, JoinDecision) and decision.interrupted
        if self._is_outdated.is_set() or (rejoins and not await self._have_leases_ended()):
            return "undecided"
        if isinstance(decision, ExitDecision):
            assert run_state.spec is not None
            return Entry(run_state.spec, order.node, event_log, decision.end)
        node = order.node if isinstance(decision, StartDecision) else decision.node
        if not self._claims.enter_context(self._directory.claim(node)):
            # Another local launcher holds this node name for a run that is starting or stopping.
            await asyncio.sleep(_RETRY_INTERVAL)
            return "name in use"
        if isinstance(decision, StartDecision):
            await self._request(run_state, decision)
            return "undecided"
        if decision.spec.run == order.spec.run:
            self._screen.note(f"job {order.job}: {size(decision.spec)}")
            if self._notice:
                self._screen.note(self._notice, "yellow")
        else:
            await self._join(run_state, decision)
        return Entry(decision.spec, node, event_log)

    async def _decide(
        self, run_state: lifecycle.RunState
    ) -> StartDecision | JoinDecision | ExitDecision:
        bus = self._bus
        order = self._order
        if run_state.spec is not None and run_state.run == order.spec.run:
            return JoinDecision(run_state.spec, order.node, interrupted=False)
        can_be_resumed = run_state.mode == "ring" and bool(run_state.parts)
        attended = (
            not run_state.open
            or can_be_resumed
            or await has_live_launcher(bus, order.job, order.node, run_state)
        )
        alive = await responding_nodes(bus, order.job, run_state.nodes) if run_state.open else set()
        decision = await _decide(
            order, run_state, self._joining, alive | self._directory.claimed(), attended=attended
        )
        if isinstance(decision, StartDecision) and decision.gives_up and attended:
            # The leases protect a run only if this node shares its checkpoint directory.
            alive = await responding_nodes(
                bus, order.job, run_state.nodes, within=_LIVENESS_TIMEOUT
            )
            if alive:
                return await _decide(order, run_state, self._joining, alive, attended=True)
        return decision

    async def _have_leases_ended(self) -> bool:
        """Wait briefly for the leases of a ring that looks interrupted, but may be training without the broker."""
        if self._expiry is None:
            waiting = next_term(self._order, self._broker, self._screen.note, is_independent=False)
            self._expiry = asyncio.create_task(waiting)
        expiry = self._expiry
        await asyncio.wait({expiry}, timeout=_RECONSIDER_INTERVAL)
        return not self._is_outdated.is_set() and expiry.done() and expiry.result() is not None

    async def _join(self, run_state: lifecycle.RunState, decision: JoinDecision) -> None:
        order = self._order
        if order.secured:
            check_torch_connections(order.here, decision.spec)
        warning = await in_thread(check_shared_checkpoint_dir, decision.spec, order.job)
        if decision.interrupted:
            notice = await in_thread(resume_message, decision.spec, order.job)
            self._screen.note(
                notice + await _workers(self._bus, order.job, decision.scale, run_state.scaled),
                "yellow",
            )
        else:
            self._screen.note(f"node {decision.node} is joining job {order.job}")
        request = order.spec.history_request
        if request is not None and not history.has_same_options(
            request, decision.spec.history_request
        ):
            flags = history.format_flags(request)
            command = f"reknit restart --job {order.job} {flags}"
            self._screen.note(
                f"ignoring {flags}, because the job is already running; use `{command}`", "yellow"
            )
        if warning:
            self._screen.note(warning, "yellow")

    async def _request(self, run_state: lifecycle.RunState, decision: StartDecision) -> None:
        """Request a new run, and wait briefly for it.

        Storage that hangs must not keep this node from joining one.
        """
        if self._preparation is None:
            self._preparation = asyncio.create_task(self._prepare(run_state, decision))
        preparation = self._preparation
        await asyncio.wait({preparation}, timeout=_RECONSIDER_INTERVAL)
        if self._is_outdated.is_set() or not preparation.done():
            return
        spec, self._notice = preparation.result()
        with contextlib.suppress(LogReplaced, TimeoutError):
            await self._bus.publish(
                self._order.job, RunRequested(spec=spec, after=decision.expect_last)
            )
            await asyncio.wait_for(self._is_outdated.wait(), _RECONSIDER_INTERVAL)

    async def _prepare(
        self, run_state: lifecycle.RunState, decision: StartDecision
    ) -> tuple[JobSubmitted, str]:
        order = self._order
        await in_thread(wait_for_checkpoint_dir, order.spec.checkpoint_dir, order.job)
        is_independent = not (order.named or order.spec.resume or decision.gives_up)
        term = await next_term(
            order, self._broker, self._screen.note, is_independent=is_independent
        )
        spec, notice = await in_thread(_submission, order, run_state, decision)

        def mark() -> None:
            RunRecords.of(spec, order.job).mark(spec.run, has_term=term is not None)

        with contextlib.suppress(OSError):  # `TermLease` tries again, and reports the cause.
            await in_thread(call_with_retries, mark, spec.checkpoint_dir)
        return msgspec.structs.replace(spec, term=term), notice


async def _decide(
    order: LaunchSpec,
    run_state: lifecycle.RunState,
    joining: JoiningNode,
    alive: set[str],
    *,
    attended: bool,
) -> StartDecision | JoinDecision | ExitDecision:
    """Decide whether this node starts a new run, joins the current run, or has arrived after the run finished.

    An interrupted run is replaced with a new one if another machine has since started a later run
    of the job.
    """
    same_directory = (
        run_state.spec is not None and run_state.spec.checkpoint_dir == order.spec.checkpoint_dir
    )
    interrupted = run_state.open and bool(run_state.parts) and not alive
    record = await in_thread(_record, order) if interrupted and same_directory else None
    if record is not None and (record.completed or resume.is_outdated(run_state, record)):
        return StartDecision(order.spec, run_state.seq, gives_up=run_state.run)
    return lifecycle.decide_join(order.job, run_state, joining, alive, attended=attended)


async def has_live_launcher(bus: Bus, job: str, node: str, run_state: lifecycle.RunState) -> bool:
    """Return whether any `reknit run` process is still taking part in the job's unfinished run.

    A launcher cannot reply just after it has submitted the run, or while it reconnects to a
    restarted broker. The request is therefore repeated for a few seconds, unless the event log
    shows that all other nodes have left. Another node may replace the run in the meantime, so
    launchers of other runs do not count.
    """
    others_left = bool(run_state.parts) and set(run_state.nodes) <= {node}
    deadline = time.monotonic() + (0.0 if others_left else _LIVENESS_TIMEOUT)
    while not await _has_active_run(bus, job, run_state.run):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_RETRY_INTERVAL)
    return True


async def _workers(bus: Bus, job: str, here: int, scaled: int) -> str:
    """Scale a resumed run to `here` workers unless `here` is 0, and return a note about the worker count, if any."""
    if here:
        await bus.publish(job, JobScaled(workers=here))
        return f"; using {format_worker_counts(here)}, as this command requests"
    return f"; using {format_worker_counts(scaled)}, as set by `reknit scale`" if scaled else ""


async def _has_active_run(bus: Bus, job: str, run: str) -> bool:
    """Return True if a launcher reports that `run` is active, regardless of the event log."""
    try:
        reply = await bus.ask(run_service(job), ACTIVE_RUN)
    except ControlPlaneUnreachable:
        return True  # A launcher is subscribed, but did not reply in time.
    return reply == run.encode()


def resume_message(spec: JobSubmitted, job: str) -> str:
    """Return a message that names the step from which an interrupted run resumes."""
    message = f"job {job} was interrupted; resuming run {spec.run}"
    try:
        listed = list_within(spec.checkpoint_dir, job) if spec.checkpoint_dir else []
    except StoreUnreachable:
        return message  # The worker that restores the checkpoint reports the error.
    mine = candidates(listed, run=spec.run, resume=spec.resume, after=spec.resume_run)
    step = next((one.manifest.step for one in mine if one.manifest is not None), 0)
    return f"{message} from step {step}" + (
        f"; {_FRESH_START_HINT}" if step else ", because it has no checkpoint"
    )


def check_shared_checkpoint_dir(spec: JobSubmitted, job: str) -> str:
    """Check that a joining node can write the run's checkpoints.

    Return a warning, or an empty string.

    Raises:
        UsageError: If the directory is not writable and the run saves checkpoints regularly.
    """
    where = spec.checkpoint_dir
    if not where:
        return ""
    try:
        fault, _ = lasting_fault(where, job)
        if not fault:
            has_term = spec.term is not None
            is_shared = call_within(
                lambda: RunRecords.of(spec, job).is_marked(spec.run, has_term=has_term), where
            )
            return "" if is_shared else _NOT_SHARED.format(where=where)
    except (StoreUnreachable, OSError) as error:
        _log.warning(
            "the checkpoint directory is unavailable; joining without checking it", error=str(error)
        )
        return ""
    message = f"this node cannot write to {where}, the checkpoint directory of job {job}: {fault}"
    if spec.checkpoint_every_steps or spec.checkpoint_every_seconds or spec.keep_best:
        raise UsageError(message, hint="mount the same directory at that path on all nodes")
    return f"{message}; a graceful stop will not save a final checkpoint"


def _submission(
    order: LaunchSpec, run_state: lifecycle.RunState, decision: StartDecision
) -> tuple[JobSubmitted, str]:
    """Return the `JobSubmitted` event for a new run, and a message about the checkpoint that it resumes from."""
    previous = resume.previous_run(run_state, _record(order))
    automatic = order.named and (decision.obeyed or not decision.spec.fresh)
    spec, notice = choose_starting_point(decision.spec, order.job, previous, automatic=automatic)
    return _with_weights(spec), notice


def _record(order: LaunchSpec) -> RunRecord | None:
    """Read the record of the job's latest run from the checkpoint directory, or return None if there is none.

    A damaged file raises an error only if it is needed to decide whether to resume.
    """
    try:
        return call_with_retries(
            lambda: RunRecords.of(order.spec, order.job).latest(), order.spec.checkpoint_dir
        )
    except CheckpointError:
        if order.named and not (order.spec.fresh or order.spec.resume):
            raise
        return None


def choose_starting_point(
    spec: JobSubmitted, job: str, last: RunRecord | None = None, *, automatic: bool = False
) -> tuple[JobSubmitted, str]:
    """Decide whether a new run starts from scratch or resumes from a checkpoint.

    Args:
        spec: The `JobSubmitted` event of the new run.
        job: The name of the job.
        last: The job's previous run.
        automatic: Whether to resume ``last`` if it is unfinished and has a checkpoint.

    Returns:
        The updated event, and a message for the user, which may be empty.
    """
    stored = call_with_retries(
        lambda: list_checkpoints(spec.checkpoint_dir, job), spec.checkpoint_dir
    )
    saved = {run_of_listed(one) for one in stored if one.is_visible}
    spec = history_options.select_run(spec, job, last, saved)
    spec, notice = _choose_lineage(spec, job, stored, last, automatic=automatic)
    return history_options.with_history(spec, job, stored, notice)


def _run_after_rollback(stored: Sequence[Listed], run: str) -> str:
    """Return `run`, or the earlier run to which a rollback has returned if it has abandoned all of its checkpoints."""
    if not any(one.is_abandoned and run_of_listed(one) == run for one in stored):
        return run
    return next((run_of_listed(one) for one in candidates(stored, after=run)), run)


def _choose_lineage(
    spec: JobSubmitted,
    job: str,
    stored: Sequence[Listed],
    last: RunRecord | None,
    *,
    automatic: bool,
) -> tuple[JobSubmitted, str]:
    listed = [one for one in stored if not one.foreign]
    manifests = [one.manifest for one in listed if one.manifest is not None]
    check_formats(listed, _runs_to_read(spec, last, automatic=automatic))
    if not spec.resume:
        saved = {run_of_listed(one) for one in stored if one.is_visible}
        run = (
            _run_after_rollback(stored, resume.run_to_resume(job, spec, last, saved))
            if automatic
            else ""
        )
        if not run:
            return spec, "" if spec.fresh else _unused_checkpoints_message(
                group_lineages(manifests)
            )
        assert last is not None
        if not any(manifest.run == run for manifest in manifests):
            raise CheckpointError(
                f"failed to resume run {run}: "
                + "; ".join(one.problem for one in listed if one.manifest is None),
                hint=(
                    "repair or remove the damaged checkpoints, or add --resume never to start at "
                    "step 0"
                ),
            )
        before = select_lineage(job, manifests, run)
        assert before is not None
        message = (
            f"the previous run did not complete; resuming from {before}, checkpoint "
            f"{before.latest.checkpoint}"
        )
        return _with_lineage(spec, before, last), f"{message}; {_FRESH_START_HINT}"
    line = select_lineage(job, manifests, _run_after_rollback(stored, spec.resume_run))
    skipped = "".join(
        f"; skipped an unreadable checkpoint: {one.problem}"
        for one in listed
        if one.manifest is None
    )
    if line is None and not skipped:
        rolls_back = (
            spec.history_request is not None and spec.history_request.rollback_to is not None
        )
        flag = "--rollback-to" if rolls_back else "--resume"
        raise UsageError(
            f"there is nothing to resume: job {job!r} has no checkpoint in {spec.checkpoint_dir}",
            hint=(
                f"remove {flag}; with --job, the same command resumes an unfinished run if there "
                "is one"
            ),
        )
    # Only unreadable checkpoints exist. The workers will fail and report the cause.
    if line is None:
        return spec, ""
    message = f"resuming from {line}, checkpoint {line.latest.checkpoint}{skipped}"
    terms = line.latest.terms
    if terms is not None and line.latest.step >= schedule_of(terms).steps:
        message += (
            f"; all {terms.epochs} epochs are complete, so training continues only if the script "
            "requests more"
        )
    if line.latest.workers:
        message += (
            f"; saved with {format_worker_counts(line.latest.workers)}, resuming with {size(spec)}"
        )
    if last is not None and last.run == line.run and (difference := last.difference_from(spec)):
        message += f"; that run had a different {difference}"
    return _with_lineage(spec, line, last), message


def _runs_to_read(
    spec: JobSubmitted, last: RunRecord | None, *, automatic: bool
) -> tuple[str, ...] | None:
    """Return the runs that a command is expected to resume, or None if it could be any run."""
    if spec.resume_run:
        return (spec.resume_run,)
    has_completed = last is not None and last.completed
    if not spec.resume and (has_completed or not automatic):
        return ()
    return None if last is None else last.runs


def _with_weights(spec: JobSubmitted) -> JobSubmitted:
    """Add the hash of the `--init-from` weights to a `JobSubmitted` event.

    A resumed run ignores `--init-from`.
    """
    if not spec.init_from or spec.resume:
        return msgspec.structs.replace(spec, init_from="")
    found = weight_files(spec.init_from)
    return msgspec.structs.replace(spec, init_from=str(found.path), init_digest=found.digest())


def _with_lineage(spec: JobSubmitted, line: Lineage, last: RunRecord | None) -> JobSubmitted:
    """Return a copy of a `JobSubmitted` event that resumes from the latest checkpoint of the run `line.run`.

    The ID of the original run is taken from `last` if possible, because that run's checkpoints may
    have been deleted.
    """
    known = (
        (last.first_run or last.run)
        if last is not None and line.runs.intersection(last.runs)
        else ""
    )
    first_run = known or min(line.runs)
    saved_size = line.latest.workers or None
    return msgspec.structs.replace(
        spec, resume=True, resume_run=line.run, resume_size=saved_size, first_run=first_run
    )


def _unused_checkpoints_message(lineages: Sequence[Lineage]) -> str:
    """Return a message that lists the checkpoints from which a new run could have resumed; empty if there are none."""
    if not lineages:
        return ""
    if len(lineages) == 1:
        step = lineages[0].latest.step
        return (
            f"starting at step 0; add --resume latest to resume from the checkpoint at step {step}"
        )
    known = "; ".join(str(line) for line in lineages)
    return f"starting at step 0; add --resume RUN to resume an earlier run: {known}"


def size(spec: JobSubmitted) -> str:
    """Describe the number of workers and spares of a job, for example `2 workers and 1 spare`."""
    least = spec.min_nodes * spec.nproc_per_node
    most = spec.max_nodes * spec.nproc_per_node
    active = min(most, spec.slots) if spec.slots else most
    text = ("" if least >= active else f"{least} to ") + format_worker_counts(
        active, most + spec.spares - active
    )
    if active < most:
        text += f" (limited by {format_count(spec.slots, 'slot')} per step)"
    return text
