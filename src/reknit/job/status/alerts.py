"""Declares all alerts, and groups them for display."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable
from typing import Literal, get_args

from msgspec import structs

from reknit._utils.formatting import format_names
from reknit.events import Alert

Severity = Literal["info", "warning", "critical"]
SEVERITIES = get_args(Severity)  # In ascending order.


@dataclasses.dataclass(frozen=True, slots=True)
class AlertDefinition:
    """The name, severity, description and recommended action of one type of alert."""

    name: str  # The name that routing rules match.
    severity: Severity
    description: str  # One sentence that states when the alert is raised.
    action: str  # What to do in general. A raised alert can carry a more specific suggestion.
    variant: str = ""  # Distinguishes the forms or stages of one condition.


class AlertType(enum.Enum):
    """Every alert that the monitor can raise.

    The rules that detect them are in `services/monitor/rules/`.

    At most one variant of an alert is active for a subject. A variant supersedes those that are
    declared before it.
    """

    # Failures
    JOB_FAILED = AlertDefinition(
        "job-failed",
        "critical",
        description="The run failed.",
        action="Fix the error that the alert names, and run the job again.",
    )
    WORKER_FAILED = AlertDefinition(
        "worker-failed",
        "warning",
        description="The script raised an exception in a worker, or a rank failed.",
        action="Read the traceback in the worker's log.",
    )
    RESTART_BUDGET_LOW = AlertDefinition(
        "restart-budget-low",
        "warning",
        description="The job has used at least 80% of `--max-restarts`.",
        action="Find out why the workers fail with `reknit events`.",
    )

    # Membership
    WORKER_LOST = AlertDefinition(
        "worker-lost",
        "info",
        description="A worker left the job unexpectedly and has not been replaced yet.",
        action="See how it exited with `reknit events --area worker`.",
    )
    WORKER_PARTITIONED = AlertDefinition(
        "worker-lost",
        "warning",
        variant="partitioned",
        description=(
            "A running worker was evicted because a network partition separates it from the "
            "other workers."
        ),
        action="Check the network between the hosts. The worker rejoins automatically.",
    )
    NODE_LOST = AlertDefinition(
        "node-lost",
        "warning",
        description=(
            "A node failed while it was training. The alert is active until that node or another "
            "one trains in its place, the job is scaled, or the host list omits the node. A "
            "ring's spare was already a member, so its promotion does not clear the alert."
        ),
        action="Restart or replace the node, or accept the smaller size with `reknit scale`.",
    )
    INSUFFICIENT_WORKERS = AlertDefinition(
        "insufficient-workers",
        "warning",
        description=(
            "The job has been paused for 60 seconds because too few workers have joined or "
            "remained. If enough nodes have joined and are still starting, the limit is 30 minutes."
        ),
        action="Start more nodes.",
    )
    INSUFFICIENT_WORKERS_AFTER_FAILURE = AlertDefinition(
        "insufficient-workers",
        "critical",
        variant="after-failure",
        description=(
            "The job has been paused for 5 seconds because failures left it with too few workers."
        ),
        action="Restart or replace the failed nodes.",
    )
    NODE_QUARANTINED = AlertDefinition(
        "node-quarantined",
        "warning",
        description=(
            "New workers of a node are temporarily not admitted, because the node or its workers "
            "failed repeatedly."
        ),
        action="Check the machine and the logs of its workers.",
    )
    NODE_FLAPPING = AlertDefinition(
        "node-quarantined",
        "warning",
        variant="flapping",
        description=(
            "A node has left and rejoined so often that it is quarantined for at least 20 seconds."
        ),
        action="Drain the node and check the machine.",
    )
    NODE_UNHEALTHY = AlertDefinition(
        "node-quarantined",
        "critical",
        variant="health-check",
        description=(
            "The command of --health-check failed or timed out on a node, or a rank cannot be "
            "killed. The alert includes the command's output."
        ),
        action=(
            "Repair or replace the machine. It is admitted again as soon as it passes the check."
        ),
    )
    NODE_SUSPECTED = AlertDefinition(
        "bad-node",
        "warning",
        variant="suspected",
        description="A node may be bad, but the job still uses it.",
        action="Add a spare node, which shows whether the machine or the script is the cause.",
    )
    NODE_FAULTY = AlertDefinition(
        "bad-node",
        "critical",
        variant="needed",
        description="A node is faulty, but the job still uses it.",
        action="Add a spare node, which takes over at the next restart, and repair the machine.",
    )
    NODE_EXCLUDED = AlertDefinition(
        "bad-node",
        "warning",
        variant="left",
        description="The job continues without a node that is or may be bad.",
        action="Unless the node is cleared, give the evidence in `reknit report` to its owner.",
    )

    # Connectivity
    SERVICE_MISSING = AlertDefinition(
        "service-missing",
        "critical",
        description=(
            "A service has not replied for about 20 seconds, although the broker is reachable."
        ),
        action="Check the service's log, and start it with `reknit service NAME` or `reknit up`.",
    )
    NOTIFICATION_FAILED = AlertDefinition(
        "notification-failed",
        "warning",
        description="An alert could not be delivered to the alert webhook or command.",
        action=(
            "Check `REKNIT_ALERT_WEBHOOK` or `REKNIT_ALERT_COMMAND`, and read the missed alerts "
            "with `reknit alerts --all`."
        ),
    )
    REDUCTION_SERVER_LOST = AlertDefinition(
        "heartbeats-missed",
        "warning",
        variant="reduction-server",
        description=(
            "A reduction server has sent no heartbeat for more than 15 seconds, although it was "
            "not drained."
        ),
        action=(
            "Check the server's machine, and restart the server under the same name. Training "
            "continues without it."
        ),
    )
    HEARTBEATS_MISSED = AlertDefinition(
        "heartbeats-missed",
        "warning",
        description=(
            "A worker or an agent has sent no heartbeat for 15 seconds, or the whole job has "
            "sent none for 10 seconds."
        ),
        action="Check that the process is running and that it can reach the broker.",
    )
    NODE_UNREACHABLE = AlertDefinition(
        "link-errors",
        "warning",
        variant="gossip",
        description="A node sends heartbeats, but cannot exchange gossip with its neighbors.",
        action="Allow UDP traffic between the nodes.",
    )
    LINK_ERRORS = AlertDefinition(
        "link-errors",
        "warning",
        description=(
            "The connections of a node broke three times within ten minutes, although no worker "
            "failed."
        ),
        action="Check the node's network, or drain the node.",
    )

    # Progress
    WORKER_STUCK = AlertDefinition(
        "worker-stuck",
        "warning",
        description="A worker process is stopped or in uninterruptible sleep.",
        action="Resume a stopped process with `kill -CONT`. Otherwise, check the node's storage.",
    )
    SYNC_STALLED = AlertDefinition(
        "no-progress",
        "warning",
        variant="sync",
        description="A joining worker has not caught up within 120 seconds.",
        action="Check the worker's log and its network bandwidth.",
    )
    RECOVERY_STALLED = AlertDefinition(
        "no-progress",
        "warning",
        variant="recovery",
        description=(
            "No step was committed for 10 seconds after a membership change, or for three step "
            "times if that is longer."
        ),
        action="Check the phase of each worker with `reknit status`.",
    )
    SLOW_USER_CODE = AlertDefinition(
        "no-progress",
        "warning",
        variant="user-code",
        description=(
            "One evaluation batch, a Trainer's evaluation or save, or the code between two steps "
            "on all workers has taken five times as long as `--stuck-after`."
        ),
        action="Inspect the workers with `py-spy dump`, or increase `--stuck-after`.",
    )
    RANK_HUNG = AlertDefinition(
        "no-progress",
        "warning",
        variant="collective",
        description=(
            "In restart mode, ranks have waited in a collective for longer than "
            "`--hang-alert-after`, or no rank in `state.loop()` has run a step or a collective "
            "for that long."
        ),
        action=(
            "Read the stack in the alert. If `--stuck-after` is set, a hung job restarts "
            "automatically."
        ),
    )
    NO_PROGRESS = AlertDefinition(
        "no-progress",
        "critical",
        description=(
            "In ring mode, the ring has waited for a worker, or has committed no step, for "
            "`--stuck-after` seconds."
        ),
        action=(
            "Check the phase of each worker with `reknit status`, and inspect it with `py-spy "
            "dump`."
        ),
    )
    CHECKPOINT_FAILED = AlertDefinition(
        "checkpoint-failed",
        "warning",
        description="The latest checkpoint could not be written.",
        action=(
            "Unless a writer was lost, check the free space and the permissions of the "
            "checkpoint storage."
        ),
    )
    CHECKPOINT_OVERDUE = AlertDefinition(
        "checkpoint-overdue",
        "warning",
        description="No checkpoint was committed for twice the checkpoint interval.",
        action=(
            "Check that the checkpoint storage responds. Use a longer interval if saves are that "
            "slow."
        ),
    )
    CLEANUP_FAILED = AlertDefinition(
        "cleanup-failed",
        "warning",
        description="The checkpoint service fails to find or delete the run's checkpoints.",
        action=(
            "Run the checkpoint service as the user that trains, with access to "
            "`--checkpoint-dir` at the same path, or the storage will fill up."
        ),
    )
    REPLICATION_FAILED = AlertDefinition(
        "replication-failed",
        "warning",
        description=(
            "A rank failed to copy its latest snapshot to another node, so it would be lost with "
            "its node."
        ),
        action=(
            "Check that the nodes can connect to each other's agents, and that they have enough "
            "free memory."
        ),
    )

    # Numerics
    NON_FINITE_GRADIENT = AlertDefinition(
        "non-finite-values",
        "info",
        variant="gradient",
        description="A gradient is NaN or infinite, although the loss is finite.",
        action=(
            "This is normal with a `GradScaler`. Without one, resume from an earlier checkpoint."
        ),
    )
    NON_FINITE_LOSS = AlertDefinition(
        "non-finite-values",
        "critical",
        variant="loss",
        description="The loss is NaN or infinite.",
        action="Stop the job, and check the learning rate and the samples that the alert names.",
    )
    NON_FINITE_STATE = AlertDefinition(
        "non-finite-values",
        "critical",
        variant="state",
        description=(
            "A tensor in `reknit.State` became NaN or infinite, and a rollback is disabled or "
            "did not help."
        ),
        action=(
            "Check the data, the model and the hardware. Continue with `--skip-steps` or "
            "`--rollback-to`."
        ),
    )
    TRANSIENT_FAULT = AlertDefinition(
        "transient-fault",
        "warning",
        description=(
            "Since the latest restart, a replay has corrected non-finite values or replicas that "
            "differed."
        ),
        action=(
            "The result is not affected. If this recurs, test the hardware, starting with any "
            "node that is named."
        ),
    )
    REPLICAS_DIFFER = AlertDefinition(
        "worker-diverged",
        "warning",
        variant="replicas",
        description=(
            "In restart mode, the DDP replicas differ, and a rollback is disabled or did not help."
        ),
        action=(
            "Look for an update that depends on the rank. If the script intends it, as in local "
            "SGD, pass `replicas_may_differ=True` to `State`."
        ),
    )
    REPLICA_OUTLIER = AlertDefinition(
        "worker-diverged",
        "critical",
        variant="outlier",
        description=(
            "In restart mode, one DDP replica differs from an agreeing majority, and a rollback "
            "is disabled or did not help."
        ),
        action=(
            "Unless the script treats that rank differently, drain its node and roll back to an "
            "earlier checkpoint."
        ),
    )
    WORKER_DIVERGED = AlertDefinition(
        "worker-diverged",
        "warning",
        description=(
            "The state of a worker differed from that of the others, so the worker is resyncing."
        ),
        action=(
            "Check that the script's update is deterministic. If this recurs, test the node's "
            "memory."
        ),
    )
    DIVERGED_WORKER_EVICTED = AlertDefinition(
        "worker-diverged",
        "critical",
        variant="evicted",
        description=(
            "A worker was evicted because its data or its gradients differ from those of the "
            "others."
        ),
        action=(
            "Compare its data with another node's, check for untracked state, and test its "
            "hardware."
        ),
    )
    REPEATED_DIVERGENCE = AlertDefinition(
        "worker-diverged",
        "critical",
        variant="repeated",
        description=(
            "Workers on the same node diverged twice in one run, which suggests faulty memory."
        ),
        action="Drain the node and test its memory.",
    )
    RESIZE_FAILED = AlertDefinition(
        "resize-failed",
        "warning",
        description=(
            "In restart mode, the ranks failed at a new world size before their first step. The "
            "job uses another size or waits for one, and tries the failed size again later."
        ),
        action=(
            "Fix the cause and run `reknit restart`, or exclude the size with a list in `--nnodes`."
        ),
    )
    LOSS_SPIKE = AlertDefinition(
        "loss-spike",
        "warning",
        description=(
            "In restart mode, several consecutive values of the logged loss were more than six "
            "standard deviations above its recent mean. A checkpoint from before the spike is "
            "kept."
        ),
        action=(
            "If the loss does not recover, roll back with the command in the alert or in the "
            "final summary."
        ),
    )
    RESUME_DIFFERS = AlertDefinition(
        "resume-differs",
        "critical",
        description=(
            "After a resume, a repeated step or the next batch differed from the original one, or "
            "the best checkpoint was missing."
        ),
        action=(
            "Follow the advice in `reknit report`, and check the result with "
            "`--test-resume`. The job stops, unless it has `--on-resume-mismatch alert`."
        ),
    )
    RUN_NONDETERMINISTIC = AlertDefinition(
        "run-nondeterministic",
        "warning",
        description=(
            "The run is not bitwise reproducible, because its kernels are nondeterministic, a "
            "worker's hardware or numerics differ, or the script uses unseeded randomness."
        ),
        action=(
            "This is normal on GPUs. For reproducible results, call "
            "`torch.use_deterministic_algorithms(True)`, disable `cudnn.benchmark`, remove "
            "`--numerics relaxed`, and seed the script's random number generators."
        ),
    )

    # Performance and resources
    STRAGGLER = AlertDefinition(
        "straggler",
        "warning",
        description=(
            "For 10 seconds, a worker has needed more than twice the median compute time per "
            "micro-batch."
        ),
        action="Check what else runs on the node, or declare its speed with `--label speed=...`.",
    )
    STRAGGLER_WORSENING = AlertDefinition(
        "straggler",
        "warning",
        variant="worsening",
        description=(
            "A worker has been slowing down for at least a minute, and is now three times as "
            "slow as the others."
        ),
        action="Replace the worker. If its replacement also slows down, drain the node.",
    )
    SLOW_RANK = AlertDefinition(
        "straggler",
        "warning",
        variant="rank",
        description=(
            "In restart mode, the other ranks have spent at least 15% of the last 40 seconds "
            "waiting for a rank on this node."
        ),
        action=(
            "Read the rank's stack in the alert, and check its data loading and its device, or "
            "drain the node."
        ),
    )
    SLOW_NODE = AlertDefinition(
        "straggler",
        "warning",
        variant="node",
        description=(
            "In restart mode, a node has roughly halved the job's speed for two minutes: the other "
            "ranks have spent at least 40% of their time waiting for it."
        ),
        action="Add a spare node, and drain the slow node unless `--predict-failures act` is set.",
    )
    LOAD_IMBALANCE = AlertDefinition(
        "straggler",
        "info",
        variant="imbalance",
        description=(
            "Workers wait for each other for a quarter of the compute time, because a step has "
            "too few slots."
        ),
        action="Use more slots with smaller micro-batches, or drain the slowest worker.",
    )
    MEMORY_GROWTH = AlertDefinition(
        "memory-low",
        "warning",
        variant="growth",
        description=(
            "At the current growth of its workers, a node will run out of memory within ten "
            "minutes."
        ),
        action="Replace the worker that the alert names, and look for a memory leak in the script.",
    )
    MEMORY_PRESSURE = AlertDefinition(
        "memory-low",
        "warning",
        variant="pressure",
        description=(
            "For 15 seconds, a node has been stalled on memory for at least a quarter of the time."
        ),
        action="Drain the node, or run fewer workers on it.",
    )
    OUT_OF_MEMORY = AlertDefinition(
        "memory-low",
        "critical",
        variant="killed",
        description="The kernel killed a worker because its node ran out of memory.",
        action="Run fewer workers per node, or use a smaller micro-batch.",
    )
    DISK_SPACE_LOW = AlertDefinition(
        "state-directory-failing",
        "warning",
        variant="low-space",
        description=(
            "The disk that holds a node's logs has less than 64 MiB free, or will be full within "
            "15 minutes."
        ),
        action="Free disk space, keep fewer checkpoints, or drain the node.",
    )
    STATE_DIRECTORY_FAILING = AlertDefinition(
        "state-directory-failing",
        "warning",
        description=(
            "A node's state directory is full, returns errors, or has not responded for 10 "
            "seconds. Training continues, but copies of the output are dropped."
        ),
        action=(
            "Free space or repair the file system. For later jobs, set `REKNIT_HOME` to a "
            "different directory."
        ),
    )
    SCALING_UNAVAILABLE = AlertDefinition(
        "scaling-recommended",
        "info",
        variant="unavailable",
        description=(
            "A job in restart mode has an `--autoscale` goal, but its script does not report any "
            "steps."
        ),
        action=(
            "Use `reknit.State`, without which reknit can neither measure the job nor resize it "
            "safely."
        ),
    )
    SCALING_RECOMMENDED = AlertDefinition(
        "scaling-recommended",
        "info",
        description="A different number of workers would meet the job's `--autoscale` goal better.",
        action=(
            "Run the `reknit scale` command that the alert suggests, unless the job scales "
            "automatically."
        ),
    )


# The type of an `Alert`, by its name and variant.
ALERT_TYPES = {(alert.value.name, alert.value.variant): alert for alert in AlertType}


def group_alerts(alerts: Iterable[Alert]) -> list[Alert]:
    """Merge the alerts with the same name, state and severity, in order of first appearance."""
    groups: dict[tuple[str, str, str], list[Alert]] = {}
    for alert in alerts:
        groups.setdefault((alert.alert, alert.state, alert.severity), []).append(alert)
    return [_merge(group) for group in groups.values()]


def _merge(alerts: list[Alert]) -> Alert:
    """Return the first alert, with the further subjects added to its reason."""
    first = alerts[0]
    _, *others = dict.fromkeys(alert.subject for alert in alerts)
    more = f" (and {len(others)} more: {format_names(others, 4)})" if others else ""
    return structs.replace(first, reason=first.reason + more)
