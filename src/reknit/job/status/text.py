"""Phrases about exits, workers and training that several processes print."""

from __future__ import annotations

import signal
from collections.abc import Sequence

from reknit._utils.formatting import exception_line, format_count
from reknit.events import (
    LossSpike,
    Member,
    ResumeChecked,
    WorkerDiverged,
    WorkerExited,
    WorkerFailed,
)

ADD_WORKERS_HINT = (
    "start workers on running nodes with `reknit scale N`, or start another node with `reknit run`"
)
_SIGNAL_OFFSET = 128  # A shell reports a process that signal N has killed as 128 + N.
_EFFECTS_OF_MISSING_SERVICE = {
    "membership": "the job cannot start, replace workers, resize or finish",
    "shards": "micro-batches and leased work items are not reassigned",
    "checkpoint": "old checkpoints are not deleted",
    "monitor": "alerts are neither raised nor cleared",
}


def signal_name(code: int) -> str:
    """Return the signal of a negative exit code, such as `SIGKILL` for -9; empty otherwise."""
    if code >= 0:
        return ""
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def _signal_of(code: int) -> str:
    """Return the known signal of an exit code, also in the shell's convention (137 is SIGKILL)."""
    if code > _SIGNAL_OFFSET:
        code = _SIGNAL_OFFSET - code
    name = signal_name(code)
    return name if name.startswith("SIG") else ""


def describe_exit_code(
    code: int, *, out_of_memory: bool = False, machine_out_of_memory: bool | None = None
) -> str:
    """Describe how a process exited, for use in an error message.

    Args:
        code: The exit code, or the negated number of the signal that killed the process.
        out_of_memory: Whether the OOM killer ran in this process's cgroup.
        machine_out_of_memory: Whether the OOM killer ran anywhere on the machine, possibly for
            another process. None if unknown.
    """
    if code >= 0:
        return f"exited with code {code}"
    description = f"killed by signal {-code} ({signal_name(code)})"
    if out_of_memory:
        return f"{description}: out of memory, terminated by the kernel's OOM killer"
    if code == -signal.SIGKILL and machine_out_of_memory:
        return (
            f"{description}, probably out of memory: the kernel's OOM killer ran on this machine "
            "at the time"
        )
    if code == -signal.SIGKILL and machine_out_of_memory is False:
        return f"{description} from another process, not from the kernel's OOM killer"
    return description


def describe_worker_exit(event: WorkerExited) -> str:
    """Describe how a worker exited. A requested stop names its signal even if it was handled."""
    if event.expected and event.code == 0:
        return "exited normally"
    if event.expected and not event.out_of_memory and (cause := _signal_of(event.code)):
        return f"stopped as requested ({cause})"
    return describe_exit_code(event.code, out_of_memory=event.out_of_memory)


def exited_cleanly(event: WorkerExited) -> bool:
    """Return whether an exit was expected and the script did not fail during the shutdown."""
    if not event.expected or event.error:
        return False
    return event.code <= 0 or bool(_signal_of(event.code))


def failure_line(event: WorkerFailed) -> str:
    """Return the exception in a failed worker's traceback, or else its error message."""
    return exception_line(event.traceback) or event.error


def exit_line(event: WorkerExited) -> str:
    """Describe a process exit: the signal, or the exit code and the error in stderr."""
    if event.code < 0 or event.signal:
        text = f"signal {-event.code}" if event.code < 0 else f"signal {event.signal}"
        if event.out_of_memory:
            text += ", out of memory"
        return text

    text = f"exit code {event.code}"
    cause = exception_line(event.stderr_tail)
    if event.code != 0 and cause:
        text += f": {cause}"
    return text


def count_spares(members: Sequence[Member], slots: int) -> int:
    """Return the number of designated spares, or of workers without a slot if that is higher."""
    spares = sum(member.role == "spare" for member in members)
    return max(spares, len(members) - slots) if slots else spares


def describe_group_size(members: Sequence[Member], slots: int) -> str:
    """Describe the size of a worker group, such as `1 worker` or `2 workers and 1 spare`."""
    spares = count_spares(members, slots)
    return format_worker_counts(len(members) - spares, spares)


def format_worker_counts(active: int, spares: int = 0) -> str:
    """Format the numbers of active and spare workers, such as `2 workers and 1 spare`."""
    workers = format_count(active, "worker")
    if spares:
        return f"{workers} and {format_count(spares, 'spare')}"
    return workers


def describe_missing_service(name: str) -> tuple[str, str]:
    """Return what the absence of a service means for a job, and what the user should do."""
    return (
        f"the {name} service is not responding, so {_EFFECTS_OF_MISSING_SERVICE[name]}",
        f"check its log, or start it with `reknit service {name}`",
    )


def format_metric(name: str, value: float | None) -> str:
    """Format a metric. None stands for NaN or Inf."""
    if value is None:
        return f"{name} not finite"
    return f"{name} {value:.4g}"


def format_step_time(seconds: float) -> str:
    """Format the duration of a step."""
    if seconds < 0.9995:  # A longer time would be rounded to "1e+03 ms".
        return f"{seconds * 1000:.3g} ms per step"
    return f"{seconds:.2f} s per step"


def format_collective_rate(per_second: float) -> str:
    """Format the number of collectives per second."""
    decimals = 0 if per_second >= 100 else 1
    return f"{per_second:,.{decimals}f} collectives/s"


def describe_nondeterminism(worker: str, difference: str) -> str:
    """Explain why a run is not bitwise reproducible.

    `worker` is empty if no single worker is the cause.
    """
    if worker:
        return f"{worker} was admitted although {difference}"
    return difference


def describe_reduction(servers: int, reason: str) -> str:
    """Describe where the gradients are added and why.

    `servers` is the number of reduction servers in use.
    """
    where = f"on {format_count(servers, 'reduction server')}" if servers else "by the workers"
    return f"gradients are added {where}: {reason}"


def describe_check(check: ResumeChecked, *, detail: bool = True) -> str:
    """Describe one verdict, for example `resume differs after step 40: ...`."""
    subject = "resume test:" if check.test else "resume"
    text = f"{subject} {check.verdict} after step {check.step}"
    if check.verdict == "verified":
        return f"{text} ({format_count(check.compared_steps, 'compared step')})"
    if detail and check.detail:
        return f"{text}: {check.detail}"
    return text


def most_important(spikes: Sequence[LossSpike]) -> list[LossSpike]:
    """Return the spikes from which the loss has not recovered, or else the latest spike."""
    return [spike for spike in spikes if not spike.has_recovered] or list(spikes[-1:])


def describe_spike(spike: LossSpike) -> str:
    """Return a clause that states when and how far the loss has risen."""
    text = (
        f"the loss spiked from {spike.normal_loss:.4g} to {spike.loss:.4g} around step {spike.step}"
    )
    if spike.has_recovered:
        return f"{text}, and has recovered"
    return text


def describe_unverified(event: WorkerDiverged) -> str:
    """Name the committed steps that a failed audit has made suspect."""
    return (
        f"wrong gradients of {event.worker} may have been committed in steps {event.good_step} to "
        f"{event.step - 1}"
    )


def advise_rollback(spike: LossSpike, job: str, command: str) -> str:
    """Return how to undo a spike, given the command that rolls back to its `good_step`."""
    if spike.has_checkpoint is None:  # The storage did not respond.
        return (
            f"to roll back, find the latest checkpoint up to step {spike.good_step} with "
            f"`reknit checkpoints ls --job {job}`, and pass its step to --rollback-to"
        )
    if not spike.has_checkpoint:
        return (
            "a rollback is not possible, because no checkpoint from before the spike exists; to "
            "save more often, set --checkpoint-every-steps or --checkpoint-every-seconds"
        )
    return f"the checkpoint of step {spike.good_step} is kept; to roll back, run `{command}`"


def describe_host_loss(node: str) -> str:
    """Describe the cause of a takeover of the control plane."""
    return f"node {node}, which ran the control plane, was lost"
