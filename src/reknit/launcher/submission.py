"""How a launcher enters a job: it begins the run or joins it; two that start at once agree by compare-and-set."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Sequence

import msgspec

from reknit.bus.bus import Bus
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.latest import candidates, run_of_listed
from reknit.checkpoint.lineage import Line, chosen, lines
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.config.home import JobFolder
from reknit.events import JobFinished, JobScaled, JobSubmitted
from reknit.run import lifecycle, resume
from reknit.run.lifecycle import Begin, Join, JoiningNode, Late
from reknit.run.resume import RunRecord
from reknit.runtime.errors import CheckpointError, ControlPlaneUnreachable, StaleWorld, UsageError
from reknit.runtime.formatting import counted
from reknit.sampling.sample_order import course_of
from reknit.status.worker_counts import in_words

from .job_reader import LIVES, answering, run_service
from .output import Screen
from .preflight import checkpoint_dir_fault
from .run_record import read_record, record_start
from .run_spec import Order, check_torch_connections

_AGAIN = 0.2
_CERTAIN = 3.0  # seconds that launchers of an open run get to answer before it is given up
_ANEW = "--resume never starts at step 0"
_PATIENCE = 3.0  # seconds after which it is said that another launcher is waited for


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """The run that this launcher takes part in, and as which node; with `late` there is nothing left to do."""

    spec: JobSubmitted
    node: str
    late: JobFinished | None = None


async def enter(bus: Bus, order: Order, folder: JobFolder, claims: contextlib.ExitStack, screen: Screen) -> Entry:
    """Begin or join the job; the node's name is held by `claims` from now on."""
    began, said = time.monotonic(), False
    comer = JoiningNode(order.spec, order.node, bool(order.here.node), order.identity, order.rendezvous)
    while True:
        life = await _life_on_the_log(bus, order.job, screen)
        attended = not life.open or life.mode == "ring" or await _is_attended(bus, order, life)
        others = await answering(bus, order.job, life.nodes) if life.open else set()
        decision = await _decide(order, life, comer, others | folder.claimed(), attended=attended)
        if isinstance(decision, Late):
            assert life.spec is not None
            return Entry(life.spec, order.node, decision.end)
        node = order.node if isinstance(decision, Begin) else decision.node
        if not claims.enter_context(folder.claim(node)):
            # another launcher of this machine has that name, for a run that begins or ends just now
            claims.close()
            if not said and time.monotonic() - began > _PATIENCE:
                screen.note(f"waiting for the launcher of node {node}: an earlier run of the job is just ending")
                said = True
            await asyncio.sleep(_AGAIN)
            continue
        if isinstance(decision, Join):
            if order.secured:
                check_torch_connections(order.here, decision.spec)
            warning = await asyncio.to_thread(_prepare_to_join, decision.spec, order.job, life)
            told = await asyncio.to_thread(going_on, decision.spec, order.job) if decision.interrupted else ""
            told += await _workers(bus, order.job, decision.scale, life.scaled) if told else ""
            screen.note(told or f"node {node} joins job {order.job}", "yellow" if told else "")
            if warning:
                screen.note(warning, "yellow")
            return Entry(decision.spec, node)
        if decision.gives_up and attended and await answering(bus, order.job, life.nodes, within=_CERTAIN):
            claims.close()  # somebody was only slow: no run is given up while it is at work
            continue
        spec, told = await asyncio.to_thread(_submission, order, life, decision)
        try:
            if decision.gives_up:
                over = JobFinished(
                    run=decision.gives_up, outcome="stopped", reason="another run was begun in its place"
                )
                await bus.publish(order.job, over, id=f"finished/{decision.gives_up}")
            await bus.publish(order.job, spec, id=spec.run, expect_last=decision.expect_last)
        except StaleWorld:
            claims.close()  # another node submitted first: join it
            continue
        await asyncio.to_thread(record_start, spec, order.job)
        screen.note(f"job {order.job}: {size(spec)}")
        if told:
            screen.note(told, "yellow")
        return Entry(spec, node)


async def _decide(
    order: Order, life: lifecycle.RunLife, comer: JoiningNode, alive: set[str], *, attended: bool
) -> Begin | Join | Late:
    """Decide like ``lifecycle.come``, but replace an interrupted run if a later run was started on another machine."""
    same_directory = life.spec is not None and life.spec.checkpoint_dir == order.spec.checkpoint_dir
    interrupted = life.open and bool(life.parts) and not alive
    if interrupted and same_directory and resume.is_outdated(life, await asyncio.to_thread(_record, order)):
        return Begin(order.spec, life.seq, gives_up=life.run)
    return lifecycle.come(order.job, life, comer, alive, attended=attended)


async def _is_attended(bus: Bus, order: Order, life: lifecycle.RunLife) -> bool:
    """Return True if a launcher takes part in the open run.

    A launcher cannot reply just after it has submitted the run, or while it reconnects to a restarted broker. Unless
    the event log shows that all other nodes have left, the request is therefore repeated for a few seconds.
    """
    others_left = bool(life.parts) and set(life.nodes) <= {order.node}
    deadline = time.monotonic() + (0.0 if others_left else _CERTAIN)
    while not await _lives(bus, order.job):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_AGAIN)
    return True


async def _workers(bus: Bus, job: str, here: int, scaled: int) -> str:
    """Say with how many workers an interrupted run goes on, if that is another number: the newest wish holds."""
    if here:
        await bus.publish(job, JobScaled(workers=here))
        return f"; with {in_words(here)}, as this command asks"
    return f"; with {in_words(scaled)}, as `reknit scale` has asked" if scaled else ""


async def _life_on_the_log(bus: Bus, job: str, screen: Screen) -> lifecycle.RunLife:
    """Read what the log says of the job; if it knows nothing of a run that lives, wait until its nodes have said it."""
    said = False
    while True:
        life = lifecycle.life_of(await bus.backlog(job=job, areas=["job", "node"]))
        if life.phase != "new" or not await _lives(bus, job):
            return life
        if not said:
            screen.note("the broker has lost the log of a run that lives: waiting until its nodes have put it back")
            said = True
        await asyncio.sleep(_AGAIN)


async def _lives(bus: Bus, job: str) -> bool:
    """True if a launcher says that a run of the job goes on, whatever is on the log."""
    try:
        return bool(await bus.ask(run_service(job), LIVES))
    except ControlPlaneUnreachable:
        return True  # one is there, and slow


def going_on(spec: JobSubmitted, job: str) -> str:
    """Say from where an interrupted run goes on."""
    said = f"job {job} was interrupted: going on with its run {spec.run}"
    try:
        listed = list_checkpoints(spec.checkpoint_dir, job) if spec.checkpoint_dir else []
    except CheckpointError:
        return said  # whoever restores says it, with the reason
    mine = candidates(listed, run=spec.run, resume=spec.resume, after=spec.resume_run)
    step = next((one.manifest.step for one in mine if one.manifest is not None), 0)
    return f"{said} from step {step}" + (f"; {_ANEW}" if step else ", as it has no checkpoint")


def saving_here(spec: JobSubmitted, job: str) -> str:
    """See that a node that joins can write to the run's folder of checkpoints, and return a warning (empty: none)."""
    where = spec.checkpoint_dir
    fault = checkpoint_dir_fault(where, job) if where else ""
    if not fault:
        return ""
    said = f"job {job} keeps its checkpoints in {where}, and this node cannot write there: {fault}"
    if spec.checkpoint_every_steps or spec.checkpoint_every_seconds or spec.checkpoint_overhead or spec.keep_best:
        raise UsageError(said, hint="mount here what the other nodes have there; all nodes must see the same folder")
    return f"{said}; a polite stop will leave no last checkpoint"


def _prepare_to_join(spec: JobSubmitted, job: str, life: lifecycle.RunLife) -> str:
    """Check the checkpoint directory of the run that this node joins. Return a warning, or an empty string."""
    warning = saving_here(spec, job)
    if not warning and not life.parts:  # The submitting launcher may have died before it wrote the record.
        record_start(spec, job)
    return warning


def _submission(order: Order, life: lifecycle.RunLife, decision: Begin) -> tuple[JobSubmitted, str]:
    """Return the submission of a new run, and a line that says where it starts."""
    previous = resume.previous_run(life, _record(order))
    automatic = order.named and (decision.obeyed or not decision.spec.fresh)
    spec, told = beginning(decision.spec, order.job, previous, automatic=automatic)
    return _with_weights(spec), told


def _record(order: Order) -> RunRecord | None:
    """Read the record of the job's latest run. A damaged record is an error only if the command depends on it."""
    try:
        return read_record(order.spec, order.job)
    except CheckpointError:
        if order.named and not (order.spec.fresh or order.spec.resume):
            raise
        return None


def beginning(
    spec: JobSubmitted, job: str, last: RunRecord | None = None, *, automatic: bool = False
) -> tuple[JobSubmitted, str]:
    """Choose the checkpoint lineage of a new run. Return its submission, and a line to print if there is one.

    Args:
        last: The job's previous run.
        automatic: Resume ``last`` if it is unfinished and has a checkpoint.
    """
    listed = [one for one in list_checkpoints(spec.checkpoint_dir, job) if not one.foreign]
    manifests = [one.manifest for one in listed if one.manifest is not None]
    if not spec.resume:
        run = resume.run_to_resume(job, spec, last, {run_of_listed(one) for one in listed}) if automatic else ""
        if not run:
            return spec, "" if spec.fresh else _passed_over(lines(manifests))
        assert last is not None
        if not any(manifest.run == run for manifest in manifests):
            raise CheckpointError(
                f"failed to resume run {run}: " + "; ".join(one.problem for one in listed if one.manifest is None),
                hint="repair or remove the damaged checkpoints, or add --resume never to start at step 0",
            )
        before = chosen(job, manifests, run)
        assert before is not None
        said = f"the run before was not completed: it goes on from {before}, checkpoint {before.newest.checkpoint}"
        return _after(spec, before, last), f"{said}; {_ANEW}"
    line = chosen(job, manifests, spec.resume_run)
    skipped = "".join(f"; cannot be read: {one.problem}" for one in listed if one.manifest is None)
    if line is None and not skipped:
        raise UsageError(
            f"there is nothing to resume: job {job!r} has no checkpoint in {spec.checkpoint_dir}",
            hint="remove --resume; with --job, the same command resumes an unfinished run if there is one",
        )
    if line is None:  # one is there that cannot be read: the workers refuse to begin, and say why
        return spec, ""
    said = f"it goes on from {line}, checkpoint {line.newest.checkpoint}{skipped}"
    terms = line.newest.terms
    if terms is not None and line.newest.step >= course_of(terms).steps:
        said += f"; its {terms.epochs} epochs are done: there is more to train only if the script asks for more"
    if line.newest.workers:
        said += f"; taken by {in_words(line.newest.workers)}, now {size(spec)}"
    return _after(spec, line, last), said


def _with_weights(spec: JobSubmitted) -> JobSubmitted:
    """The submission, with the hash of the weights that the run begins with; what goes on has its own."""
    if not spec.init_from or spec.resume:
        return msgspec.structs.replace(spec, init_from="")
    found = weight_files(spec.init_from)
    return msgspec.structs.replace(spec, init_from=str(found.path), init_digest=found.digest())


def _after(spec: JobSubmitted, line: Line, last: RunRecord | None) -> JobSubmitted:
    """The submission, with the line that it goes on with; the first run's checkpoints may be deleted by now."""
    known = (last.first_run or last.run) if last is not None and line.runs.intersection(last.runs) else ""
    return msgspec.structs.replace(spec, resume=True, resume_run=line.run, first_run=known or min(line.runs))


def _passed_over(standing: Sequence[Line]) -> str:
    """Say from where a run that begins anew could have gone on."""
    if not standing:
        return ""
    if len(standing) == 1:
        step = standing[0].newest.step
        return f"it begins at step 0; with --resume latest it would go on from the checkpoint of step {step}"
    known = "; ".join(str(line) for line in standing)
    return f"it begins at step 0; with --resume RUN it would go on from an earlier run: {known}"


def size(spec: JobSubmitted) -> str:
    """How many workers a job has, and how many of them are spares, in words."""
    least, most = spec.min_nodes * spec.nproc_per_node, spec.max_nodes * spec.nproc_per_node
    active = min(most, spec.slots) if spec.slots else most
    said = ("" if least >= active else f"{least} to ") + in_words(active, most + spec.spares - active)
    if active < most:
        said += f": a step has {counted(spec.slots, 'slot')}"
    return said
