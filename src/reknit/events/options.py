"""The declaration of a setting, and the settings that a run's `job.submitted` carries.

`reknit.config.settings` describes how to add a setting. Annotations are not postponed here, so that
a mistake in a declaration fails at import.
"""

import sys
from collections.abc import Mapping
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from .common import GradientDtype, Mode

MAX_SLOTS = 65_536
_MAX_INT = 2**31 - 1
_MAX_FLOAT = sys.float_info.max  # Excludes infinity.

Modes = tuple[Mode, ...]
RESTART: Modes = ("restart",)
RING: Modes = ("ring",)
BOTH: Modes = RESTART + RING


def integers(minimum: int, maximum: int = _MAX_INT) -> Meta:
    """Return the constraint of an integer type, with the description that errors print."""
    return Meta(ge=minimum, le=maximum, description=f"an integer from {minimum} to {maximum}")


OptionalIndex = Annotated[int, integers(-1)]  # -1 means that the value is not set.
SlotCount = Annotated[int, integers(0, MAX_SLOTS)]
NonNegativeFloat = Annotated[float, Meta(ge=0, le=_MAX_FLOAT, description="a number of at least 0")]
PositiveFloat = Annotated[float, Meta(gt=0, le=_MAX_FLOAT, description="a number above 0")]


_MERGE_RULES = (
    "append",
    "count",
    "sum",
    "min",
    "max",
    "first",
    "last",
    "last_change",
    "mean",
    "mean_of_all",
    "cache",
)


def _join_flags(value: Any) -> str:
    flags = [value] if isinstance(value, str) else msgspec.convert(value, list[str])
    return "".join(",".join(flags).split())


_MergeFlags = Annotated[
    str,
    Meta(
        pattern=rf"\A(?:[^=,]+=(?:{'|'.join(_MERGE_RULES)}|decay:0?\.\d+)(?:,|\Z))*\Z",
        description=f"a list of NAME=RULE, with the rules {', '.join(_MERGE_RULES)} or decay:0.9",
    ),
    _join_flags,
]


class Setting(NamedTuple):
    """Makes a field a setting: `name: Annotated[type, Setting("Help text.")] = default`."""

    doc: str
    # The modes whose code reads the setting. They also select its section in `--help-all`.
    modes: Modes = BOTH
    # The modes of single values, if they differ. In a list, this refers to an item or to its key.
    value_modes: Mapping[str, Modes] = {}
    # Environment variables in addition to `REKNIT_<NAME>`, separated by spaces.
    env: str = ""
    # The flags, separated by spaces, if they differ from `--name`. With None, there is no flag.
    flags: str | None = ""
    # The name of the value in the help. The default is N for integers and SECONDS for floats.
    metavar: str = ""
    # Mask the value in `reknit config show` and in errors, and withhold it from the user's script.
    secret: bool = False
    # Pass the value to child processes as `REKNIT_<NAME>`.
    exported: bool = False
    # The type from `reknit.config.value_types` that a user's value must have, if it is narrower
    # than the field's. A limit on the field itself would also reject the events of older releases.
    parsed_as: Any = None
    # The section of the reference and of `--help-all`, if it is not that of the field's struct.
    section: str = ""

    # `reknit.config.settings` takes these from the field: its attribute of `Settings`, and its
    # default.
    group: str = ""
    default: Any = None


class RunOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a run that its services, agents and workers read.

    They are the same on all nodes, because each node takes them from `JobSubmitted`. An event
    stores every field, so a default applies only to the events from before its field was added,
    and must describe what those runs did.
    """

    slots: Annotated[
        int,
        Setting(
            "Number of micro-batches per training step, across all workers. The global batch size "
            "is this number times the micro-batch size. 0 uses the value in the script, which for "
            "a Trainer is gradient_accumulation_steps. A new run of a Trainer with several workers "
            "requires this setting.",
            modes=RING,
            parsed_as=SlotCount,
        ),
    ] = 0
    merge: Annotated[
        str,
        Setting(
            "How to combine what the micro-batches of a Trainer's step write to a value, such as "
            "`trainer.losses=append`; can be repeated. This asserts that no micro-batch's loss "
            "reads what an earlier one has written, except for a `count`. The rules are "
            f"{', '.join(_MERGE_RULES)} and decay:FACTOR.",
            modes=RING,
            metavar="NAME=RULE",
            parsed_as=_MergeFlags,
        ),
    ] = ""
    block_size: Annotated[
        int,
        Setting(
            "Number of consecutive micro-batches whose gradients are added first. A worker needs "
            "one gradient buffer per block, so set this to the number of micro-batches per worker "
            "to save memory. The value affects rounding. 0 uses the value in the script. Without "
            "one, it is 1, but a worker with nondeterministic kernels needs only one buffer.",
            modes=RING,
            parsed_as=SlotCount,
        ),
    ] = 0
    seed: Annotated[
        int,
        Setting(
            "Seed for Python, NumPy and torch, set in every process before the script starts. With "
            "-1, each run has a new seed, which a resume keeps, and which differs between the "
            "ranks in restart mode.",
            parsed_as=OptionalIndex,
        ),
    ] = -1
    spares: Annotated[
        int,
        Setting(
            "Number of spare workers that keep a copy of the training state and replace failed "
            "workers. In restart mode, nodes beyond the maximum of --nnodes are the spares "
            "instead.",
            modes=RING,
        ),
    ] = 0
    attach: Annotated[
        bool,
        Setting(
            "Make each Trainer of transformers or Lightning resume after a failure, without an "
            "edit of the script. With --ring, the workers share the gradient accumulation of a "
            "Trainer of transformers, and continue without a restart."
        ),
    ] = False
    max_restarts: Annotated[
        int,
        Setting(
            "Maximum number of restarts in the whole job. Set it if the script loads its own "
            "checkpoints. If it is not set, the default limits only the restarts without a new "
            "step, and restart mode restarts only a script that uses reknit.State.",
            env="PET_MAX_RESTARTS",
        ),
    ] = 100
    stuck_after: Annotated[
        float,
        Setting(
            "Seconds that the other workers wait for an unresponsive worker before it is treated "
            "as failed. With 0, ring mode uses 120 seconds, except while a Trainer evaluates or "
            "saves, and restart mode has no limit."
        ),
    ] = 0.0
    exit_on_bad_node: Annotated[
        bool,
        Setting(
            "Save and exit with code 68 if a node is faulty or keeps failing, and the job has no "
            "spare and cannot shrink. Set it if a scheduler will replace the node.",
            modes=RESTART,
        ),
    ] = False
    unresponsive_timeout: Annotated[
        float,
        Setting(
            "Seconds for which a node may send no heartbeats, or a rank may be suspended, before "
            "the ranks restart. A job that cannot restart without the node waits for the "
            "join_timeout of --rdzv-conf instead. If that node hosts the broker, the takeover is "
            "delayed by this time or half of the join_timeout, whichever is shorter.",
            modes=RESTART,
            parsed_as=PositiveFloat,
        ),
    ] = 60.0
    hang_alert_after: Annotated[
        float,
        Setting(
            "Seconds that the other ranks wait for a rank in a collective before an alert reports "
            "that rank as hung.",
            modes=RESTART,
            parsed_as=PositiveFloat,
        ),
    ] = 30.0
    test_resume: Annotated[
        bool,
        Setting(
            "Restart the ranks on purpose early in the job and in its second epoch, and check that "
            "reknit.State repeats the following steps exactly. The job fails if a resume differs, "
            "and continues otherwise.",
            modes=RESTART,
        ),
    ] = False
    test_resume_at: Annotated[
        int,
        Setting(
            "Test a resume from this step, with or without the tests of --test-resume. Choose a "
            "step at which all state of the script has changed at least once. 0 disables this "
            "test.",
            modes=RESTART,
        ),
    ] = 0
    on_resume_mismatch: Annotated[
        Literal["alert", "stop"],
        Setting(
            "Response if a resume would change the result, as after an edit of a hyperparameter or "
            "with state that the script has not declared. `stop` fails the job and keeps its "
            "checkpoints, and `alert` reports the difference and continues.",
            metavar="alert|stop",
        ),
    ] = "stop"
    new_hyperparameters: Annotated[
        bool,
        Setting(
            "Apply the learning rate and the other options of optimizers and schedulers that the "
            "script has changed to the restored state. A schedule continues at its saved position. "
            "Use this with --resume latest.",
        ),
    ] = False
    on_numerical_fault: Annotated[
        Literal["rollback", "alert"],
        Setting(
            "Response if a tensor in reknit.State becomes NaN or infinite, or if DDP replicas "
            "start to differ. `rollback` repeats the steps since the last good state, and `alert` "
            "only raises an alert.",
            modes=RESTART,
            metavar="rollback|alert",
        ),
    ] = "rollback"
    max_skipped_steps: Annotated[
        int,
        Setting(
            "Number of optimizer steps that a run may skip because their NaN or "
            "torch.OutOfMemoryError recurs after a rollback. Two consecutive steps are never "
            "skipped, and each range of --skip-steps counts as one step.",
            modes=RESTART,
        ),
    ] = 0
    allow_dataset_change: Annotated[
        bool,
        Setting(
            "Resume although the samples of the dataset have changed, or in restart mode its "
            "length. Training continues at the saved batch number, so the interrupted epoch may "
            "repeat some samples and omit others. "
            "A shuffled Hugging Face stream then loads its position instead of "
            "being read again, and loses the samples in its buffer. A Trainer's ring continues "
            "although its loader has yielded other samples when the epoch was repeated.",
        ),
    ] = False
    verify_weights: Annotated[
        bool,
        Setting(
            "Check in every training step that all workers have identical weights.", modes=RING
        ),
    ] = True
    numerics: Annotated[
        Literal["strict", "relaxed"],
        Setting(
            "How to treat a worker whose numerical settings or gradients differ from those of the "
            "other workers. `strict` rejects the worker, but allows different hardware and "
            "rounding on GPUs without deterministic algorithms. `relaxed` admits it, so the run "
            "is not bitwise reproducible. The weights must still be identical.",
            modes=RING,
            metavar="strict|relaxed",
        ),
    ] = "strict"
    transport: Annotated[
        str,
        Setting(
            "Transport for the gradient all-reduce: `tcp` uses reknit's own connections, and "
            "`nccl` sends from GPU to GPU. `auto` uses NCCL while each worker has its own GPU, and "
            "either all are on one node or each node has --trust-network.",
            modes=RING,
            metavar="tcp|nccl|auto",
            parsed_as=Literal["tcp", "nccl", "auto"],
        ),
    ] = "tcp"
    gradient_dtype: Annotated[
        GradientDtype,
        Setting(
            "Precision in which gradients are sent and added. `bf16` halves the traffic and "
            "changes the rounding.",
            modes=RING,
            metavar="fp32|bf16",
        ),
    ] = "fp32"
    predict_failures: Annotated[
        Literal["suggest", "act"],
        Setting(
            "Response to a predicted failure of a worker or node. `suggest` raises an alert that "
            "recommends a fix, such as replacing the worker, and `act` applies that fix. In "
            "restart mode, `act` needs reknit.State.",
            metavar="suggest|act",
        ),
    ] = "suggest"
    last_call: Annotated[
        float, Setting("Seconds to wait for more nodes after the minimum number has joined.")
    ] = 3.0
    grow_after: Annotated[
        float,
        Setting(
            "Grow again only after training for this multiple of the time that recent resizes have "
            "cost. With 0, new nodes wait only for --last-call.",
            modes=RESTART,
            metavar="FACTOR",
        ),
    ] = 4.0
    checkpoints: Annotated[
        bool,
        Setting(
            "Write checkpoints. Without them, the state is only in memory, so a stop or the loss "
            "of all nodes discards it, and the nodes need no shared or lasting directory.",
            section="checkpoint",
        ),
    ] = True
    snapshot_every: Annotated[
        int,
        Setting(
            "Take a snapshot in memory every N steps, unless the script sets its own interval. "
            "With 0, snapshots take about 1.5% of the training time at first, and less without "
            "failures.",
            modes=RESTART,
            section="checkpoint",
        ),
    ] = 0
    checkpoint_every_steps: Annotated[
        int,
        Setting("Save a checkpoint every N steps. 0 disables this schedule.", section="checkpoint"),
    ] = 0
    checkpoint_every_seconds: Annotated[
        float,
        Setting(
            "Save a checkpoint at this interval, in seconds. 0 disables this schedule. If no "
            "schedule is set, reknit saves every 300 seconds.",
            section="checkpoint",
        ),
    ] = 0.0
