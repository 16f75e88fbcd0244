"""Submits a new run of a job or joins the current run.

If several nodes submit a run at the same time, a compare-and-set on the event log ensures that only one succeeds.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import Sequence

import msgspec

from reknit.bus.bus import Bus
from reknit.checkpoint.deadline import call_with_retries, call_within, in_thread, list_within
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.latest import candidates, run_of_listed
from reknit.checkpoint.lineage import Lineage, group_lineages, select_lineage
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.run_record import is_marked, mark_directory, read_record
from reknit.config.home import JobDirectory
from reknit.events import JobFinished, JobScaled, JobSubmitted
from reknit.run import lifecycle, resume
from reknit.run.lifecycle import ExitDecision, JoinDecision, JoiningNode, StartDecision
from reknit.run.resume import RunRecord
from reknit.runtime import log
from reknit.runtime.errors import CheckpointError, ControlPlaneUnreachable, StaleWorld, StoreUnreachable, UsageError
from reknit.runtime.formatting import format_count
from reknit.sampling.sample_order import schedule_of
from reknit.status.worker_counts import format_worker_counts

from .job_reader import ACTIVE_RUN, responding_nodes, run_service
from .output import Screen
from .preflight import lasting_fault, wait_for_checkpoint_dir
from .run_spec import LaunchSpec, check_torch_connections

_RETRY_INTERVAL = 0.2
_LIVENESS_TIMEOUT = 3.0  # Seconds that an unfinished run's launchers have to reply before the run is replaced.
REPUBLISH_TIMEOUT = 60.0  # Seconds within which a run's nodes must restore its events after the broker has lost them.
_FRESH_START_HINT = "add --resume never to start at step 0"
_NOT_SHARED = (
    "this node does not share the checkpoint directory {where} with the node that submitted the job, so reknit.State "
    "cannot save checkpoints; set --checkpoint-dir to a directory that all nodes mount, or to an object store"
)
_log = log.get("launcher")
_NOTICE_DELAY = 3.0  # Seconds of waiting for another launcher after which a notice is printed.


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """The run that this launcher belongs to, and its node name. `late` is set if the run has already finished."""

    spec: JobSubmitted
    node: str
    late: JobFinished | None = None
    needs_record: bool = False  # Whether the launcher must call `record_start` before it starts its agent.


async def enter(
    bus: Bus,
    order: LaunchSpec,
    directory: JobDirectory,
    claims: contextlib.ExitStack,
    screen: Screen,
    *,
    hosts_broker: bool = False,
) -> Entry:
    """Submit a new run of the job, or join the run that is in progress.

    The file lock that reserves this node's name is added to the exit stack `claims`. `hosts_broker` tells whether this
    launcher runs the broker, which may then be new to the run.
    """
    started, notified = time.monotonic(), False
    joining = JoiningNode(order.spec, order.node, bool(order.here.node), order.identity, order.rendezvous)
    while True:
        run_state = await _read_lifecycle(bus, order.job, screen)
        attended = (
            not run_state.open
            or run_state.mode == "ring"
            or await has_live_launcher(bus, order.job, order.node, run_state)
        )
        others = await responding_nodes(bus, order.job, run_state.nodes) if run_state.open else set()
        decision = await _decide(order, run_state, joining, others | directory.claimed(), attended=attended)
        if isinstance(decision, ExitDecision):
            assert run_state.spec is not None
            return Entry(run_state.spec, order.node, decision.end)
        node = order.node if isinstance(decision, StartDecision) else decision.node
        if not claims.enter_context(directory.claim(node)):
            # Another local launcher holds this node name for a run that is starting or stopping.
            claims.close()
            if not notified and time.monotonic() - started > _NOTICE_DELAY:
                screen.note(f"waiting for the previous launcher of node {node} to exit")
                notified = True
            await asyncio.sleep(_RETRY_INTERVAL)
            continue
        if isinstance(decision, JoinDecision):
            if order.secured:
                check_torch_connections(order.here, decision.spec)
            warning = await in_thread(check_shared_checkpoint_dir, decision.spec, order.job)
            notice = await in_thread(resume_message, decision.spec, order.job) if decision.interrupted else ""
            notice += await _workers(bus, order.job, decision.scale, run_state.scaled) if notice else ""
            screen.note(notice or f"node {node} is joining job {order.job}", "yellow" if notice else "")
            if warning:
                screen.note(warning, "yellow")
            # Until an agent has joined, the submitting launcher may not have written the record.
            return Entry(decision.spec, node, needs_record=not warning and (hosts_broker or not run_state.parts))
        if (
            decision.gives_up
            and attended
            and await responding_nodes(bus, order.job, run_state.nodes, within=_LIVENESS_TIMEOUT)
        ):
            claims.close()  # A launcher was only slow to reply. Never replace an active run.
            continue
        spec, notice = await in_thread(_submission, order, run_state, decision)
        await in_thread(call_with_retries, functools.partial(mark_directory, spec, order.job), spec.checkpoint_dir)
        try:
            if decision.gives_up:
                over = JobFinished(run=decision.gives_up, outcome="stopped", reason="replaced by a new run")
                await bus.publish(order.job, over, id=f"finished/{decision.gives_up}")
            await bus.publish(order.job, spec, id=spec.run, expect_last=decision.expect_last)
        except StaleWorld:
            claims.close()  # Another node submitted first, so join its run.
            continue
        screen.note(f"job {order.job}: {size(spec)}")
        if notice:
            screen.note(notice, "yellow")
        return Entry(spec, node, needs_record=True)


async def adopt(bus: Bus, order: LaunchSpec, node: str, run: str, screen: Screen) -> Entry:
    """Join the active run to which this node's own run has given way. The node keeps its name.

    Raises:
        ControlPlaneUnreachable: If the nodes of that run do not republish it.
    """
    deadline = time.monotonic() + REPUBLISH_TIMEOUT
    while (run_state := lifecycle.run_state_of(await bus.backlog(job=order.job, areas=["job", "node"]))).run != run:
        if time.monotonic() > deadline:
            raise ControlPlaneUnreachable(
                f"the nodes of run {run} did not restore its events", hint="run the command again"
            )
        await asyncio.sleep(_RETRY_INTERVAL)
    assert run_state.spec is not None
    if run_state.end is not None:
        return Entry(run_state.spec, node, run_state.end)
    joining = JoiningNode(order.spec, node, True, order.identity, order.rendezvous)
    lifecycle.check_adoption(order.job, run_state, joining)
    others = await responding_nodes(bus, order.job, [other for other in run_state.nodes if other != node])
    lifecycle.decide_join(order.job, run_state, joining, others)  # The checks for any joining node also apply.
    screen.note(f"node {node} is joining run {run}, which has continued on other nodes", "yellow")
    if warning := await in_thread(check_shared_checkpoint_dir, run_state.spec, order.job):
        screen.note(warning, "yellow")
    return Entry(run_state.spec, node, needs_record=not warning)


async def latest_run(bus: Bus, job: str) -> str:
    """Return the ID of the job's latest run according to the event log, or an empty string if there is none."""
    return lifecycle.run_state_of(await bus.backlog(job=job, areas=["job"])).run


async def _decide(
    order: LaunchSpec, run_state: lifecycle.RunState, joining: JoiningNode, alive: set[str], *, attended: bool
) -> StartDecision | JoinDecision | ExitDecision:
    """Decide whether this node starts a new run, joins the current run, or has arrived after the run finished.

    An interrupted run is replaced with a new one if another machine has since started a later run of the job.
    """
    same_directory = run_state.spec is not None and run_state.spec.checkpoint_dir == order.spec.checkpoint_dir
    interrupted = run_state.open and bool(run_state.parts) and not alive
    if interrupted and same_directory and resume.is_outdated(run_state, await in_thread(_record, order)):
        return StartDecision(order.spec, run_state.seq, gives_up=run_state.run)
    return lifecycle.decide_join(order.job, run_state, joining, alive, attended=attended)


async def has_live_launcher(bus: Bus, job: str, node: str, run_state: lifecycle.RunState) -> bool:
    """Return whether any `reknit run` process is still taking part in the job's unfinished run.

    A launcher cannot reply just after it has submitted the run, or while it reconnects to a restarted broker. The
    request is therefore repeated for a few seconds, unless the event log shows that all other nodes have left.
    Another node may replace the run in the meantime, so launchers of other runs do not count.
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


async def _read_lifecycle(bus: Bus, job: str, screen: Screen) -> lifecycle.RunState:
    """Read the state of the job's latest run from the event log.

    If the broker has lost the events of an active run, wait until the run's nodes have published them again.
    """
    notified = False
    while True:
        run_state = lifecycle.run_state_of(await bus.backlog(job=job, areas=["job", "node"]))
        if run_state.phase != "new" or not await _has_active_run(bus, job):
            return run_state
        if not notified:
            screen.note("the broker lost the event log of an active run; waiting for the run's nodes to republish it")
            notified = True
        await asyncio.sleep(_RETRY_INTERVAL)


async def _has_active_run(bus: Bus, job: str, run: str = "") -> bool:
    """Return True if a launcher reports that `run` (by default, any run) is active, regardless of the event log."""
    try:
        reply = await bus.ask(run_service(job), ACTIVE_RUN)
    except ControlPlaneUnreachable:
        return True  # A launcher is subscribed, but did not reply in time.
    return reply == run.encode() if run else bool(reply)


def resume_message(spec: JobSubmitted, job: str) -> str:
    """Return a message that names the step from which an interrupted run resumes."""
    message = f"job {job} was interrupted; resuming run {spec.run}"
    try:
        listed = list_within(spec.checkpoint_dir, job) if spec.checkpoint_dir else []
    except StoreUnreachable:
        return message  # The worker that restores the checkpoint reports the error.
    mine = candidates(listed, run=spec.run, resume=spec.resume, after=spec.resume_run)
    step = next((one.manifest.step for one in mine if one.manifest is not None), 0)
    return f"{message} from step {step}" + (f"; {_FRESH_START_HINT}" if step else ", because it has no checkpoint")


def check_shared_checkpoint_dir(spec: JobSubmitted, job: str) -> str:
    """Check that a joining node can write the run's checkpoints. Return a warning, or an empty string.

    Raises:
        UsageError: If the directory is not writable and the run saves checkpoints regularly.
    """
    where = spec.checkpoint_dir
    if not where:
        return ""
    try:
        fault, _ = lasting_fault(where, job)
        if not fault:
            return "" if call_within(lambda: is_marked(spec, job), where) else _NOT_SHARED.format(where=where)
    except (StoreUnreachable, OSError) as error:
        _log.warning("the checkpoint directory is unavailable; joining without checking it", error=str(error))
        return ""
    message = f"this node cannot write to {where}, the checkpoint directory of job {job}: {fault}"
    if spec.checkpoint_every_steps or spec.checkpoint_every_seconds or spec.keep_best:
        raise UsageError(message, hint="mount the same directory at that path on all nodes")
    return f"{message}; a graceful stop will not save a final checkpoint"


def _submission(order: LaunchSpec, run_state: lifecycle.RunState, decision: StartDecision) -> tuple[JobSubmitted, str]:
    """Return the `JobSubmitted` event for a new run, and a message about the checkpoint that it resumes from."""
    wait_for_checkpoint_dir(order.spec.checkpoint_dir, order.job)
    previous = resume.previous_run(run_state, _record(order))
    automatic = order.named and (decision.obeyed or not decision.spec.fresh)
    spec, notice = choose_starting_point(decision.spec, order.job, previous, automatic=automatic)
    return _with_weights(spec), notice


def _record(order: LaunchSpec) -> RunRecord | None:
    """Read the record of the job's latest run from the checkpoint directory, or return None if there is none.

    A damaged file raises an error only if it is needed to decide whether to resume.
    """
    try:
        return call_with_retries(lambda: read_record(order.spec, order.job), order.spec.checkpoint_dir)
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
    stored = call_with_retries(lambda: list_checkpoints(spec.checkpoint_dir, job), spec.checkpoint_dir)
    listed = [one for one in stored if not one.foreign]
    manifests = [one.manifest for one in listed if one.manifest is not None]
    if not spec.resume:
        run = resume.run_to_resume(job, spec, last, {run_of_listed(one) for one in listed}) if automatic else ""
        if not run:
            return spec, "" if spec.fresh else _unused_checkpoints_message(group_lineages(manifests))
        assert last is not None
        if not any(manifest.run == run for manifest in manifests):
            raise CheckpointError(
                f"failed to resume run {run}: " + "; ".join(one.problem for one in listed if one.manifest is None),
                hint="repair or remove the damaged checkpoints, or add --resume never to start at step 0",
            )
        before = select_lineage(job, manifests, run)
        assert before is not None
        message = f"the previous run did not complete; resuming from {before}, checkpoint {before.latest.checkpoint}"
        return _with_lineage(spec, before, last), f"{message}; {_FRESH_START_HINT}"
    line = select_lineage(job, manifests, spec.resume_run)
    skipped = "".join(f"; skipped an unreadable checkpoint: {one.problem}" for one in listed if one.manifest is None)
    if line is None and not skipped:
        raise UsageError(
            f"there is nothing to resume: job {job!r} has no checkpoint in {spec.checkpoint_dir}",
            hint="remove --resume; with --job, the same command resumes an unfinished run if there is one",
        )
    if line is None:  # Only unreadable checkpoints exist. The workers will fail and report the cause.
        return spec, ""
    message = f"resuming from {line}, checkpoint {line.latest.checkpoint}{skipped}"
    terms = line.latest.terms
    if terms is not None and line.latest.step >= schedule_of(terms).steps:
        message += f"; all {terms.epochs} epochs are complete, so training continues only if the script requests more"
    if line.latest.workers:
        message += f"; saved with {format_worker_counts(line.latest.workers)}, resuming with {size(spec)}"
    return _with_lineage(spec, line, last), message


def _with_weights(spec: JobSubmitted) -> JobSubmitted:
    """Add the hash of the `--init-from` weights to a `JobSubmitted` event. A resumed run ignores `--init-from`."""
    if not spec.init_from or spec.resume:
        return msgspec.structs.replace(spec, init_from="")
    found = weight_files(spec.init_from)
    return msgspec.structs.replace(spec, init_from=str(found.path), init_digest=found.digest())


def _with_lineage(spec: JobSubmitted, line: Lineage, last: RunRecord | None) -> JobSubmitted:
    """Return a copy of a `JobSubmitted` event that resumes from the latest checkpoint of the run `line.run`.

    The ID of the original run is taken from `last` if possible, because that run's checkpoints may have been deleted.
    """
    known = (last.first_run or last.run) if last is not None and line.runs.intersection(last.runs) else ""
    return msgspec.structs.replace(spec, resume=True, resume_run=line.run, first_run=known or min(line.runs))


def _unused_checkpoints_message(lineages: Sequence[Lineage]) -> str:
    """Return a message that lists the checkpoints from which a new run could have resumed; empty if there are none."""
    if not lineages:
        return ""
    if len(lineages) == 1:
        step = lineages[0].latest.step
        return f"starting at step 0; add --resume latest to resume from the checkpoint at step {step}"
    known = "; ".join(str(line) for line in lineages)
    return f"starting at step 0; add --resume RUN to resume an earlier run: {known}"


def size(spec: JobSubmitted) -> str:
    """Describe the number of workers and spares of a job, for example `2 workers and 1 spare`."""
    least, most = spec.min_nodes * spec.nproc_per_node, spec.max_nodes * spec.nproc_per_node
    active = min(most, spec.slots) if spec.slots else most
    text = ("" if least >= active else f"{least} to ") + format_worker_counts(active, most + spec.spares - active)
    if active < most:
        text += f" (limited by {format_count(spec.slots, 'slot')} per step)"
    return text
