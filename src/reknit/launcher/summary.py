"""The last lines of `reknit run`: the outcome, advice on what to do next, and the goodput."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import shlex
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_bytes, format_count, format_duration, format_names
from reknit._utils.output import Color
from reknit.checkpoint.lineage import (
    Listed,
    RunSelection,
    candidates,
    final_weights,
    readable_manifests,
)
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.manifest import base_bytes, run_of
from reknit.checkpoint.storage import in_thread
from reknit.config.settings import masked
from reknit.deploy.job_reader import read_timeline
from reknit.events import HistoryRequest, JobFinished, StepRanges
from reknit.job.leases.progress import progress_of, summary_lines
from reknit.job.status.failures import WorkerFailure
from reknit.job.status.goodput import describe_goodput, summarize
from reknit.job.status.model import Status
from reknit.job.status.reporting import summarize_checks
from reknit.job.status.text import (
    advise_rollback,
    describe_spike,
    describe_unverified,
    most_important,
)
from reknit.job.status.timeline import BadNode

from .trainer_result import TrainerResult, find_result

if TYPE_CHECKING:
    from reknit.job.ledger.exactly_once import Proof

    from .console import Console
    from .participation import Participation
    from .preflight import Script

Line = tuple[str, Color]

_LEDGER_TIMEOUT = 30.0
_FLUSH_TIMEOUT = 2.0
_TIMELINE_TIMEOUT = 3.0
_MAX_FOLLOW_UPS = 5
_OUTCOME_COLORS: dict[str, Color] = {"completed": "green", "failed": "red"}
# These have selected the starting point of the current run, and must not apply to a later one.
_REPLACED_FLAGS = ("--job", "-j", "--resume", "--rollback-to", "--skip-steps")
_NEVER_JOINED = (
    "  each worker ran the whole script independently; to train together, the script must loop "
    "over ring.steps(…) inside reknit.join()"
)


async def print_summary(
    run: Participation, summary: RunSummary, script: Script, console: Console
) -> None:
    """Replace the progress bar with the summary."""
    bus, job, status = run.bus, run.job, summary.status
    summary.node = run.node
    if status.mode == "ring" and summary.outcome != "drained" and bus.connected:
        summary.proof = await _verify_ledger(run, console)
    await bus.flush(_FLUSH_TIMEOUT)
    # The goodput needs the whole event log. To limit the broker's load, only one node reads it.
    if status.is_abridged and (run.hosts_broker or run.spec.max_nodes == 1):
        with contextlib.suppress(TimeoutError, ReknitError):
            complete = await asyncio.wait_for(read_timeline(bus, job), _TIMELINE_TIMEOUT)
            if complete.run == status.run:
                status.adopt_history(complete)

    if status.output:
        since = time.time() - summary.seconds
        summary.result = await in_thread(find_result, run.spec, job, status.output, since)

    words = (script.typed, *script.args)
    options = sys.argv[2 : -len(words)]  # The words between `reknit run` and the script.
    advice = summary.advice(lambda flags: format_command(options, {"--job": job, **flags}, words))
    lines = [*summary.lines(), *advice]
    if goodput := goodput_line(status):
        # People and schedulers look for the cause of a failure at the end of the output.
        lines.insert(0 if summary.outcome == "failed" else len(lines), (goodput, ""))
    console.status("")
    for line in lines:
        console.note(*line)


async def report_finished_run(run: Participation, end: JobFinished, console: Console) -> None:
    """Print the outcome of a run that finished before this node joined it."""
    verb = "completed" if end.outcome == "completed" else "finished"
    console.note(
        f"run {end.run} of job {run.job} {verb} before this node joined, so there is nothing to "
        "do; to train again from step 0, pass another --run-id, or add --resume never"
    )
    for line in RunSummary(run.status, end.outcome, end.reason).lines():
        console.note(*line)


async def update_status_from_storage(run: Participation, console: Console) -> None:
    """Add the latest checkpoint to the status, because the broker may have missed it.

    Also record whether the checkpoint in the status is missing from this node's directory.
    """
    spec, status = run.spec, run.status
    is_ring = spec.mode == "ring"
    if not is_ring and not spec.resume and status.restart.reported.step is None:
        return  # The script does not use `State`.
    try:
        listed = await in_thread(list_within, spec.checkpoint_dir, run.job)
    except ReknitError as error:
        console.warn(f"failed to list the checkpoints, so the summary may be out of date: {error}")
        return
    if (final := final_weights(listed)) and run_of(final.name.checkpoint) == spec.run:
        status.final_weights_step = final.name.step
    usable = candidates(listed, RunSelection(spec.run) if is_ring else RunSelection.of(spec))
    if spec.max_nodes > 1 and (step := status.saving.step) is not None:
        is_visible = any(manifest.step >= step for manifest in readable_manifests(usable))
        status.saving = dataclasses.replace(status.saving, is_elsewhere=not is_visible)
    if not usable or not (latest := usable[0].manifest) or status.saving.is_elsewhere:
        return
    if latest.run != spec.run:  # This run has resumed from the checkpoint, and saved nothing.
        status.saving = dataclasses.replace(status.saving, restored=latest.step)
    elif not status.saving.covers(latest.step):
        status.saving = status.saving.after_commit(
            latest.step, latest.checkpoint, str(usable[0].path), None, finite=latest.finite
        )
        status.ring.committed = max(status.ring.committed, latest.step)
    if status.state == "completed" and not console.is_quiet:
        console.note(describe_stored(listed))


async def _verify_ledger(run: Participation, console: Console) -> Proof | None:
    from reknit.job.ledger.exactly_once import prove
    from reknit.job.ledger.history import LEDGER_AREAS, read_history

    try:
        async with asyncio.timeout(_LEDGER_TIMEOUT):
            log = functools.partial(run.bus.read, job=run.job, areas=LEDGER_AREAS)
            return await asyncio.to_thread(prove, await read_history(log))
    except TimeoutError:
        console.note(
            "skipped verifying the sample ledger because the event log is long; run `reknit "
            f"ledger verify --job {run.job}`"
        )
    except ReknitError:
        pass
    return None


@dataclasses.dataclass
class RunSummary:
    """How a run has ended for this node."""

    status: Status
    outcome: str  # `drained` means that only this node has left.
    reason: str
    seconds: float = 0.0
    code: int | None = None  # The agent's exit code.
    fatal_error: str | None = None
    proof: Proof | None = None
    node: str = ""
    result: TrainerResult = dataclasses.field(default_factory=TrainerResult)

    def brief(self) -> str:
        """Describe the outcome for the list of jobs, as in `interrupted at step 40 of 300`."""
        status, text = self.status, self.outcome
        if text == "drained":
            text = "left"
        elif not status.finished and (text == "stopped" or self.fatal_error):
            text = "interrupted"
        step = status.reached_step if status.mode == "ring" else status.ring.committed
        if text != "completed" and step:
            text += f" at step {step}"
            if status.steps:
                text += f" of {status.steps}"
        return text

    def lines(self) -> Iterator[Line]:
        """Describe the outcome, as in `completed: demo (300 steps, 12.5 s)`, and any problems."""
        status = self.status
        yield from self._ring_mode_lines() if status.mode == "ring" else self._restart_mode_lines()
        has_checkpoint = status.saving.saved_step is not None
        if status.spec and status.saving.is_elsewhere:
            problem = (
                f"  the checkpoint of step {status.saving.step} is on another node, and not in "
                f"{status.spec.checkpoint_dir} on this one; set --checkpoint-dir to a directory "
                "that all nodes mount, or to an object store"
            )
            yield problem, "yellow"
        elif status.spec and has_checkpoint and self.outcome == "stopped":
            yield f"  the checkpoints are in {status.spec.checkpoint_dir}/{status.job}", ""
        if status.left_loop_early and status.final_weights_step is None:
            problem = (
                "  the script has left its training loop early, and reknit has not saved the final "
                "weights; they exist only if the script has saved them itself"
            )
            yield problem, "yellow"
        if output := status.output:
            yield f"  the Trainer's output_dir is {output.directory} on node {output.node}", ""
            if output.best_checkpoint:
                yield f"  the Trainer has loaded its best model from {output.best_checkpoint}", ""
            if self.outcome == "completed" and self.result.model and not self.result.copy:
                yield f"  the model is in {Path(output.directory, self.result.model)}", ""
        if self.outcome != "failed":
            for line in status.restart.numerical_faults.summarize():
                yield f"  {line}", "yellow"
        if skipped := status.restart.history.skipped_steps:
            yield f"  steps that this run skips: {skipped}", "yellow"
        for node in status.timeline.bad_nodes.values():
            yield f"  {describe_bad_node(node)}", "yellow"
        if warning := status.saving.non_finite_warning:
            yield f"  {warning}", "red"

    def _restart_mode_lines(self) -> Iterator[Line]:
        # The console has already printed the root cause.
        text, color = self._headline(self.outcome)
        saved = self._describe_saved_steps()
        if self.outcome == "completed":
            yield f"{text}; {saved}" if saved else text, color
            return
        yield text, color
        if saved:
            yield f"  {saved}", ""
        if warning := checkpoint_warning(self.status):
            yield f"  {warning}", "yellow"

    def _ring_mode_lines(self) -> Iterator[Line]:
        status, outcome = self.status, self.outcome
        failed_afterwards = outcome == "completed" and self.code == 1
        # If a fatal error has interrupted the run, earlier worker failures are not its cause.
        if (outcome == "failed" or failed_afterwards) and (status.finished or not self.fatal_error):
            yield from _root_cause_lines(status, self.node)
        text, color = self._headline(outcome)
        if failed_afterwards:
            text, _ = self._headline("training completed, but the script failed afterwards")
            color = "red"
        leases = summary_lines(progress_of(status.leases))
        if outcome == "completed" and not status.terms and not leases:  # No worker has registered.
            yield f"{text}: the script exited, but no step was trained in the ring", "yellow"
            yield _NEVER_JOINED, "yellow"
        else:
            yield text, color
        for failure in list(status.failures.in_setup.values())[:_MAX_FOLLOW_UPS]:
            yield f"  {failure}; {failure.hint}", "yellow"
        for line in leases:
            yield f"  {line}", ""
        if warning := checkpoint_warning(status):
            yield f"  {warning}", "yellow"

        proof = self.proof if self.proof and self.proof.steps else None
        checks = [f"ledger: {proof.text().splitlines()[0]}"] if proof else []
        if status.finished and status.finished.state_hash:
            checks.append(f"state hash {status.finished.state_hash}")
        if checks:
            yield f"  {'; '.join(checks)}", "red" if proof and proof.problems else ""

    def _headline(self, verdict: str) -> Line:
        status, is_completed = self.status, self.outcome == "completed"
        if verdict == "stopped" and not status.finished:
            verdict = "interrupted"  # As in `reknit status`, because the run stays open.
        text = f"{verdict}: {status.job}"
        if facts := ", ".join(self._facts()):
            text += f" ({facts})"
        if self.reason and not is_completed:
            text += f": {self.reason}"
        # The reason of a run that has not completed often describes the same mismatch.
        checks = summarize_checks(
            status, ended=self.outcome != "drained", detail=is_completed, verified=False
        )
        resumes = status.restart.resumes
        test = resumes.decisive_test
        is_verified = test and test.verdict == "verified" and not resumes.inconclusive
        color = _OUTCOME_COLORS.get(self.outcome, "yellow")
        if resumes.mismatch:
            color = "red"
        elif checks and is_completed and not is_verified:
            color = "yellow"
        return "; ".join([text, *checks]), color

    def _facts(self) -> Iterator[str]:
        status = self.status
        is_ring = status.mode == "ring"
        if is_ring and (steps := status.reached_step):
            total = f" of {status.steps}" if steps < status.steps else ""
            yield format_count(steps, "step") + total
        if self.seconds:
            yield f"{self.seconds:.1f} s"
        # After a takeover, the event log lacks the earlier changes.
        has_all_events = status.spec and not status.spec.continuation
        if is_ring and has_all_events and status.membership_changes > 0:
            yield format_count(status.membership_changes, "membership change")
        if status.world and status.world.restarts:
            yield format_count(status.world.restarts, "restart")
        if rollbacks := status.restart.numerical_faults.rollbacks:
            yield format_count(rollbacks, "rollback")
        if is_ring and (saved := self._describe_saved_steps()):
            yield saved

    def _describe_saved_steps(self) -> str | None:
        status = self.status
        saved = status.saving.saved_step
        if self.outcome == "completed" and (step := status.final_weights_step) is not None:
            return f"the weights of step {step}, in which the loop was left, are saved for export"
        unsaved = status.unsaved_steps(self.outcome)
        # The step in which a script leaves its loop is not counted, but it may have been completed.
        bound = "at least " if status.left_loop_early else ""
        if saved is None:
            if unsaved:
                return f"no checkpoint; {bound}{format_count(unsaved, 'step')} not saved"
            return (
                "no checkpoint"
                if unsaved is None and status.restart.reported.step is not None
                else None
            )
        if status.saving.is_elsewhere:
            return None  # `lines` explains why the checkpoint is of no use here.
        text = f"latest checkpoint at step {saved}"
        if unsaved is None:
            text += "; the ranks could not report their last step"
        elif unsaved:
            text += f"; {bound}{format_count(unsaved, 'later step')} not saved"
        if self.outcome == "stopped":
            text += f"; to resume, repeat the command with --job {status.job}"
        return text

    def _download_advice(self) -> Iterator[Line]:
        spec, job, result = self.status.spec, self.status.job, self.result
        copy = result.copy
        if spec and copy and copy.is_complete and any(copy.directories.values()):
            words = ["reknit", "download", "--job", job, "--checkpoint-dir"]
            download = shlex.join([*words, spec.checkpoint_dir, "--to", job])
            model = f", with the model in {Path(job, result.model)}" if result.model else ""
            yield f"  to get the Trainer's files on any machine{model}: `{download}`", ""

    def advice(self, command: Callable[[Mapping[str, str]], str]) -> Iterator[Line]:
        """Suggest what to do next. `command` adds flags to the run's command."""
        status, job, finished = self.status, self.status.job, self.status.finished
        selection = job_flags(status)
        commands = [f"`reknit dashboard {selection}`"] if status.terms else []
        is_final = self.outcome == "completed" and not status.unsaved_steps(self.outcome)
        saving = status.saving
        has_weights = saving.step is not None and saving.finite and not saving.is_elsewhere
        is_current = has_weights and (is_final or self.outcome == "stopped")
        if status.left_loop_early:
            is_current = status.final_weights_step is not None
        output, result = status.output, self.result
        if output and self.outcome == "completed":  # Its own model is the one that its users load.
            is_current &= result.is_visible and not result.model
        # After `load_best_model_at_end`, the latest weights are not the script's result.
        if is_current and not (output and output.best_checkpoint):
            commands.append(f"`reknit checkpoints export {selection} --to model.safetensors`")
        yield from self._download_advice()
        if commands:
            yield f"  next: {' or '.join(commands)}", ""

        for spike in most_important(status.restart.loss_spikes):
            advice = advise_rollback(spike, job, command(rollback_flags(status, spike.good_step)))
            yield f"  {describe_spike(spike)}; {advice}", "" if spike.has_recovered else "yellow"

        for event in status.failures.unverified:
            yield f"  {describe_unverified(event)}; such steps are rolled back", "yellow"

        if not finished or not (fault := finished.numerical_fault):
            return
        if fault.skip_steps:
            # Without a checkpoint, the next run does not inherit the steps that this run skips.
            steps = status.restart.history.skipped_steps | StepRanges.of([fault.skip_steps])
            skipping = command({"--skip-steps": str(steps)})
            yield f"  to skip the data that leads to the fault: `{skipping}`", ""
            remedy = "replace it and keep the dataset's length"
            yield f"  a bad sample returns in each epoch; to avoid that, {remedy}", ""
        if fault.good_step:  # 0 means that no good state was saved.
            yield f"  to resume from the last good state after a correction: `{command({})}`", ""
            listing = f"`reknit checkpoints ls {selection}`"
            yield f"  to go back further, add --rollback-to with a step from {listing}", ""
        case = "handles non-finite values itself"
        if fault.kind == "replicas-differ":
            case = "intends the difference and has no State of its own"
        yield f"  if the script {case}, add --on-numerical-fault alert", ""


def _root_cause_lines(status: Status, node: str) -> Iterator[Line]:
    """Describe the root cause with its traceback, and then the other failures in groups."""
    root = status.failures.root
    if not root:
        return
    # Before the training, little can follow the error that a worker of this node has printed.
    is_in_view = root.is_printed and root.node == node and not status.terms and not status.ringless
    if not (is_in_view and status.finished and root.description in status.finished.reason):
        yield f"root cause: {_describe_failure(root)}", "red"
        for text in root.traceback.rstrip().splitlines():
            yield f"  {text}", ""
    if root.log:
        yield f"  log: {root.log}", ""
    workers = Counter([root.worker])
    follow_ups: Counter[str] = Counter()
    for failure in status.failures.other_failures:
        if failure.description == root.description:
            workers[failure.worker] += 1
        else:
            follow_ups[_describe_failure(failure)] += 1
    if workers.total() > 1:
        counts = [f"{worker} ({times})" for worker, times in workers.most_common()]
        yield f"  occurred {workers.total()} times: {format_names(counts, _MAX_FOLLOW_UPS)}", ""
    for text, times in list(follow_ups.items())[:_MAX_FOLLOW_UPS]:
        yield f"  then: {text} ({times} times)" if times > 1 else f"  then: {text}", "dim"
    if (omitted := len(follow_ups) - _MAX_FOLLOW_UPS) > 0:
        yield f"  and {omitted} more, see reknit events --job {status.job}", "dim"


def _describe_failure(failure: WorkerFailure) -> str:
    node = f" on {failure.node}" if failure.node else ""
    step = "" if failure.step is None else f" in step {failure.step}"
    return f"worker {failure.worker}{node}{step}: {failure.description}"


def checkpoint_warning(status: Status) -> str | None:
    """Return a warning if checkpoints have failed."""
    saving = status.saving
    if not (count := saving.failures):
        return None
    reason = saving.failure_reason
    if saving.step is None:
        return f"no checkpoint was written: {count} failed; last error: {reason}"
    later = "a later checkpoint" if count == 1 else f"{count} later checkpoints"
    return f"the latest checkpoint is at step {saving.step}; {later} failed: {reason}"


def describe_bad_node(node: BadNode) -> str:
    """Describe an entry of `bad_nodes` for the administrator of its machine."""
    verb = "was excluded" if node["was_left"] else "was found faulty but could not be replaced"
    at = time.strftime("%F %T UTC", time.gmtime(node["time"]))
    cleared = "; the node was cleared afterward" if node["is_cleared"] else ""
    return f"node {node['node']} (host {node['host']}) {verb} at {at}: {node['evidence']}{cleared}"


def job_flags(status: Status) -> str:
    """Return the flags that select a job, on any machine if its nodes may all disappear."""
    flags = ["--job", status.job]
    if status.spec and status.spec.has_stored_history:
        flags += ["--checkpoint-dir", status.spec.checkpoint_dir]
    return shlex.join(flags)


def goodput_line(status: Status) -> str | None:
    """Describe the goodput, unless the job has not trained."""
    command = f"`reknit report {job_flags(status)}`"
    if status.is_abridged:
        return f"  goodput: see {command}"
    if status.timeline.has_lost_events:
        return "  goodput: unknown, because the event log was lost during the job"
    report = summarize(status)
    # A script that reports no steps may never have trained, so only its incidents are of interest.
    if not report["goodput"] or (report["goodput_is_upper_bound"] and not report["incident_count"]):
        return None
    if report["goodput_is_upper_bound"]:  # The bound is high even if the script started again.
        return f"  goodput: unknown, because reknit cannot see the script's steps ({command})"
    total = format_duration(report["wall_seconds"])
    if (runs := len(report["runs"])) > 1:
        total += f" in {runs} runs"
    return f"  goodput: {describe_goodput(report)} of {total} ({command})"


def describe_stored(listed: Sequence[Listed]) -> str:
    """Return the number, size and location of a job's checkpoints. There must be at least one."""
    manifests = readable_manifests(listed)
    size = format_bytes(sum(manifest.bytes for manifest in manifests) + base_bytes(*manifests))
    return (
        f"keeping {format_count(len(manifests), 'checkpoint')} ({size}) in {listed[0].path.parent}"
    )


def rollback_flags(status: Status, step: int) -> dict[str, str]:
    """Return the flags of `reknit run` that roll an ended run back to `step`.

    A second `--rollback-to` with the same step looks like a requeue and is ignored, unless
    `--resume` names a new run. This function adds that flag if it is needed.
    """
    flags = {"--rollback-to": str(step)}
    if status.spec is not None and step in status.restart.history.rollback_steps:
        flags["--resume"] = run_of(status.saving.checkpoint) or status.spec.resume_run
    return flags


def advise_resubmission(status: Status, request: HistoryRequest) -> str:
    """Return how to apply the options of `reknit restart` to a job that is no longer running."""
    flags = {} if request.rollback_to is None else rollback_flags(status, request.rollback_to)
    if request.skip_steps is not None:
        flags["--skip-steps"] = str(request.skip_steps)
    options = " ".join(f"{flag} {value}" for flag, value in flags.items())
    return f"repeat its `reknit run --job {status.job} …` command with {options}"


def format_command(options: Sequence[str], flags: Mapping[str, str], script: Sequence[str]) -> str:
    """Return a `reknit run` command with new `flags` and the `options` that still apply.

    Options that `flags` or `_REPLACED_FLAGS` name are dropped with their values, in both the
    `--flag value` and `--flag=value` forms. Credentials in `--nats` are masked for printing.
    """
    words = ["reknit", "run"]
    for flag, value in flags.items():
        words += [flag, value]

    remaining = iter(options)
    for option in remaining:
        flag, separator, value = option.partition("=")
        if flag.replace("_", "-") not in {*_REPLACED_FLAGS, *flags, "--nats"}:
            words.append(option)
            continue
        if not separator:
            value = next(remaining, "")
        if flag == "--nats":
            words += [flag, masked("nats", value)]
    return shlex.join([*words, *script])
