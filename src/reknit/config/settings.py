"""Declares every setting: its type, default, modes and help text.

`reknit.config.resolve` finds the values.

A setting has one name everywhere: `slots` here, the flag `--slots` of `reknit run`, the variable
`REKNIT_SLOTS`, and `slots = 8` in `reknit.toml`. Settings that torchrun also has are read from its
`PET_*` variables too.

To add a flag to `reknit run`, add a field to one of the groups below. The flag, the variable, the
TOML key and the row in `reknit config show` are generated from it. The value is then copied to
every field of the same name:

- `JobSettings` and `CheckpointSettings` are copied to `JobSubmitted` (`events/job.py`), which the
  services read.
- `JobSubmitted` and `NodeSettings` are copied to `RunContext` (`config/child_process_env.py`),
  which agents and workers read.

The `modes` of a setting are those whose code reads it. `restrict_to_mode` checks them, and they
select the section in `--help-all` and in the reference.

The groups have no `repr`, which would reveal secrets. Annotations are not postponed here, because
`resolve` reads the types of the fields.
"""

import dataclasses
import re
from collections.abc import Iterator, Mapping
from typing import Any, Literal, Self

from reknit.events import Mode

from .value_types import (
    ONE_NODE,
    Directory,
    DiscoverySource,
    Duration,
    HttpUrl,
    JobName,
    KeyValues,
    Labels,
    LocalPath,
    LocalRanks,
    LogFormat,
    LogLevel,
    Names,
    NodeName,
    NodeRange,
    NonNegativeFloat,
    NonNegativeInt,
    OptionalIndex,
    OptionalStep,
    Port,
    PositiveFloat,
    PositiveInt,
    ProcessCount,
    RunToResume,
    ScalingGoal,
    SignalNames,
    SlotCount,
    Steps,
    Streams,
    ThreadCount,
    Verbatim,
    WorkerCount,
)

MASK = "********"

Modes = tuple[Mode, ...]
RESTART: Modes = ("restart",)
RING: Modes = ("ring",)
BOTH: Modes = RESTART + RING


def _setting(
    default: Any,
    doc: str,
    *,
    modes: Modes = BOTH,
    value_modes: Mapping[str, Modes] | None = None,
    env: str = "",
    flags: str | None = "",
    metavar: str = "",
    secret: bool = False,
    exported: bool = False,
) -> Any:
    """Declare a setting. The annotation of the field is its type; see `reknit.config.value_types`.

    Args:
        default: The value if no flag, variable or file sets one.
        doc: The help text.
        modes: The modes that use the setting: `RESTART`, `RING` or `BOTH`.
        value_modes: The modes of single values, if they differ. In a list, this refers to an item
            or to its key.
        env: Environment variables in addition to `REKNIT_<NAME>`, separated by spaces.
        flags: The flags, separated by spaces, if they differ from `--name`. With None, `reknit run`
            has no flag.
        metavar: The name of the value in the help. The default is N for integers and SECONDS for
            other numbers.
        secret: Mask the value in `reknit config show` and in error messages, and withhold it from
            the user's script.
        exported: Pass the value to child processes as `REKNIT_<NAME>`.
    """
    flag_names = None if flags is None else tuple(flags.split())
    metadata = {
        "doc": doc,
        "modes": modes,
        "value_modes": value_modes or {},
        "env_aliases": env.split(),
        "flags": flag_names,
        "metavar": metavar or {int: "N", float: "SECONDS"}.get(type(default), "TEXT"),
        "secret": secret,
        "exported": exported,
    }
    return dataclasses.field(default=default, metadata=metadata)


def _exported_setting(default: Any, doc: str, *, secret: bool = False) -> Any:
    """Declare a setting that has no flag, and that child processes receive as a variable."""
    return _setting(default, doc, flags=None, secret=secret, exported=True)


@dataclasses.dataclass(frozen=True, repr=False)
class JobSettings:
    """Settings of the whole job, which must be the same on every node, except `nproc_per_node`."""

    job: JobName = _setting(
        "",
        "Name of the job. Default: derived from the Slurm job and the command, or else from "
        "--rdzv-id or the script.",
        flags="--job -j",
        metavar="NAME",
    )
    slurm: bool = _setting(
        False,
        "Take the nodes and the rendezvous from Slurm, and save and requeue the job before its "
        "time limit, at a preemption, and to replace a lost or bad node.",
    )
    run_id: str = _setting(
        "",
        "Scheduler-assigned ID of this run, the same on all nodes and across restarts. A node "
        "that starts after the run has finished exits without training. Default: the Slurm job "
        "and step ID.",
        metavar="ID",
    )
    nnodes: NodeRange = _setting(
        ONE_NODE,
        "Number of nodes, or a range MIN:MAX for an elastic job. Restart mode also accepts "
        "MIN:MAX:STEP and a list such as 1,2,4, and keeps further nodes as spares.",
        env="PET_NNODES",
        metavar="MIN:MAX",
    )
    nproc_per_node: WorkerCount = _setting(
        1,
        "Number of workers on this node. `gpu`, `xpu` or `cpu` starts one worker per device of "
        "that type; `auto` uses accelerators if there are any, and CPUs otherwise.",
        env="PET_NPROC_PER_NODE",
        metavar="N|auto|gpu|cpu",
    )
    slots: SlotCount = _setting(
        0,
        "Number of micro-batches per training step, across all workers. The global batch size is "
        "this number times the micro-batch size. 0 uses the value in the script, which for a "
        "Trainer is gradient_accumulation_steps. A new run of a Trainer with several workers "
        "requires this setting.",
        modes=RING,
    )
    block_size: SlotCount = _setting(
        0,
        "Number of consecutive micro-batches whose gradients are added first. A worker needs one "
        "gradient buffer per block, so set this to the number of micro-batches per worker to "
        "save memory. The value affects rounding. 0 uses the value in the script, which defaults "
        "to 1.",
        modes=RING,
    )
    seed: OptionalIndex = _setting(
        -1,
        "Seed for Python, NumPy and torch, set in every process before the script starts. With "
        "-1, each run has a new seed, which a resume keeps, and which differs between the ranks "
        "in restart mode.",
    )
    spares: NonNegativeInt = _setting(
        0,
        "Number of spare workers that keep a copy of the training state and replace failed "
        "workers. In restart mode, nodes beyond the maximum of --nnodes are the spares instead.",
        modes=RING,
    )
    ring: bool = _setting(
        False,
        "Run in ring mode, in which training continues without a restart when a worker fails. "
        "Scripts that call `reknit.join()` or `reknit.lease()` need this flag.",
    )
    attach: bool = _setting(
        False,
        "Make each Trainer of transformers or Lightning resume after a failure, without an edit "
        "of the script. With --ring, the workers share the gradient accumulation of a Trainer of "
        "transformers, and continue without a restart.",
    )
    tf_config: bool = _setting(
        False,
        "Set TF_CONFIG in every rank, for TensorFlow's MultiWorkerMirroredStrategy.",
        modes=RESTART,
    )
    max_restarts: NonNegativeInt = _setting(
        100,
        "Maximum number of restarts in the whole job. Set it if the script loads its own "
        "checkpoints. If it is not set, restart mode restarts only a script that uses "
        "reknit.State, for as long as the script makes progress.",
        env="PET_MAX_RESTARTS",
    )
    stuck_after: NonNegativeFloat = _setting(
        0.0,
        "Seconds that the other workers wait for an unresponsive worker before it is treated as "
        "failed. With 0, ring mode uses 120 seconds, except while a Trainer evaluates or saves, "
        "and restart mode has no limit.",
    )
    exit_on_bad_node: bool = _setting(
        False,
        "Save and exit with code 68 if a node is faulty or keeps failing, and the job has no spare "
        "and cannot shrink. Set it if a scheduler will replace the node.",
        modes=RESTART,
    )
    unresponsive_timeout: PositiveFloat = _setting(
        60.0,
        "Seconds for which a node may send no heartbeats, or a rank may be suspended, before the "
        "ranks restart. A job that cannot restart without the node waits for the join_timeout of "
        "--rdzv-conf instead.",
        modes=RESTART,
    )
    hang_alert_after: PositiveFloat = _setting(
        30.0,
        "Seconds that the other ranks wait for a rank in a collective before an alert reports "
        "that rank as hung.",
        modes=RESTART,
    )
    test_resume: bool = _setting(
        False,
        "Restart the ranks on purpose early in the job and in its second epoch, and check that "
        "reknit.State repeats the following steps exactly. The job fails if a resume differs, "
        "and continues otherwise.",
        modes=RESTART,
    )
    test_resume_at: NonNegativeInt = _setting(
        0,
        "Test a resume from this step, with or without the tests of --test-resume. Choose a step "
        "at which all state of the script has changed at least once. 0 disables this test.",
        modes=RESTART,
    )
    on_resume_mismatch: Literal["alert", "stop"] = _setting(
        "stop",
        "Response if a resume would change the result, as after an edit of a hyperparameter or "
        "with state that the script has not declared. `stop` fails the job and keeps its "
        "checkpoints, and `alert` reports the difference and continues.",
        metavar="alert|stop",
    )
    on_numerical_fault: Literal["rollback", "alert"] = _setting(
        "rollback",
        "Response if a tensor in reknit.State becomes NaN or infinite, or if DDP replicas start "
        "to differ. `rollback` repeats the steps since the last good state, and `alert` only "
        "raises an alert.",
        modes=RESTART,
        metavar="rollback|alert",
    )
    max_skipped_steps: NonNegativeInt = _setting(
        0,
        "Number of optimizer steps that a run may skip because their NaN or "
        "torch.OutOfMemoryError recurs after a rollback. Two consecutive steps are never skipped, "
        "and each range of --skip-steps counts as one step.",
        modes=RESTART,
    )
    allow_dataset_change: bool = _setting(
        False,
        "Let reknit.State resume although the length of the dataset has changed. Training "
        "continues at the saved batch number, so the interrupted epoch may repeat some samples "
        "and omit others. A shuffled Hugging Face stream then loads its position instead of "
        "being read again, and loses the samples in its buffer.",
        modes=RESTART,
    )
    verify_weights: bool = _setting(
        True, "Check in every training step that all workers have identical weights.", modes=RING
    )
    numerics: Literal["strict", "relaxed"] = _setting(
        "strict",
        "How to treat a worker whose numerical settings or gradients differ from those of the "
        "other workers. `strict` rejects the worker, but allows different hardware and gradients "
        "on GPUs without deterministic algorithms. `relaxed` admits it, so the run is not "
        "bitwise reproducible. The weights must still be identical.",
        modes=RING,
        metavar="strict|relaxed",
    )
    transport: Literal["tcp", "nccl", "gloo"] = _setting(
        "tcp",
        "Transport for the gradient all-reduce: `tcp` uses reknit's own connections, and `nccl` "
        "sends from GPU to GPU. Both sum the gradients in the same order.",
        modes=RING,
        metavar="tcp|nccl",  # Tests use `gloo`, which runs the code of `nccl` on CPUs.
    )
    gradient_dtype: Literal["fp32", "bf16"] = _setting(
        "fp32",
        "Precision in which gradients are sent and added. `bf16` halves the traffic and changes "
        "the rounding, which still does not depend on failures.",
        modes=RING,
        metavar="fp32|bf16",
    )
    allow_chaos: bool = _setting(
        False, "Allow `reknit debug chaos` to inject faults into the workers.", modes=RING
    )
    gossip: Literal["train", "off"] = _setting(
        "train",
        "The gossip protocol that detects node failures over UDP. `train` detects an "
        "unresponsive node after 1.5 s, and `off` disables gossip. In restart mode, gossip only "
        "raises alerts.",
        metavar="train|off",
    )
    predict_failures: Literal["suggest", "act"] = _setting(
        "suggest",
        "Response to a predicted failure of a worker or node. `suggest` raises an alert that "
        "recommends a fix, such as replacing the worker, and `act` applies that fix. In restart "
        "mode, `act` needs reknit.State.",
        metavar="suggest|act",
    )
    autoscale: ScalingGoal = _setting(
        "",
        "Goal for autoscaling the number of workers, such as `efficiency=0.8`. By default, reknit "
        "only suggests a number. Add the prefix `act,` to scale automatically. In restart mode, "
        "this needs reknit.State, and adds or removes whole nodes.",
        metavar="GOAL",
    )
    last_call: NonNegativeFloat = _setting(
        3.0, "Seconds to wait for more nodes after the minimum number has joined."
    )
    grow_after: NonNegativeFloat = _setting(
        4.0,
        "Grow again only after training for this multiple of the time that recent resizes have "
        "cost. With 0, new nodes wait only for --last-call.",
        modes=RESTART,
        metavar="FACTOR",
    )


@dataclasses.dataclass(frozen=True, repr=False)
class NodeSettings:
    """Settings that apply only to this node."""

    node: NodeName = _setting("", "Name of this node. Default: the hostname.", metavar="NAME")
    host: str = _setting(
        "",
        "Address at which other nodes can reach this node. Default: the local address on the "
        "route to the broker.",
        env="PET_LOCAL_ADDR",
        flags="--host --local-addr",
        metavar="ADDR",
    )
    threads: ThreadCount = _setting(
        0,
        "Intra-op threads per worker. 0 uses OMP_NUM_THREADS. If that is unset, ring mode uses "
        "1, and restart mode behaves like torchrun. Results are bitwise reproducible only with "
        "the same thread count.",
    )
    labels: Labels = _setting(
        "",
        "Add a label to this node; can be repeated. Workers with the same `region`, `zone` or "
        "`rack` label become neighbors in the all-reduce ring. `speed=0.5` declares that the "
        "node is half as fast as a node without that label (ring mode only).",
        value_modes={"speed": RING},
        flags="--label",
        metavar="KEY=VALUE",
    )
    discover: DiscoverySource = _setting(
        "",
        "Source of the list of participating hosts: script:PATH runs a script that prints the "
        "list, and file:PATH reads a file.",
        metavar="script:…|file:…",
    )
    preload: bool = _setting(
        True,
        "Speed up restarts with a standby process for each worker, which has already imported "
        "the script's third-party packages. With --no-preload, the packages are imported again "
        "on every restart.",
    )
    preload_packages: str = _setting(
        "",
        "Comma-separated packages or modules that standby processes import, instead of all that "
        "the script imports.",
        metavar="NAMES",
    )
    shared_memory: bool = _setting(
        True,
        "Add the gradients in shared memory instead of over TCP if all workers are on one host.",
        modes=RING,
    )
    encrypt_links: bool = _setting(
        True,
        "Encrypt the gradients, snapshots and data that nodes send to each other. Disable this "
        "only on a trusted network, and on all nodes. The links stay authenticated.",
    )
    trust_network: bool = _setting(
        False,
        "In a secured cluster, allow features that use PyTorch's unauthenticated connections: "
        "restart mode across hosts, and --transport nccl. reknit's own connections stay "
        "authenticated and encrypted.",
    )
    reduction_servers: ProcessCount = _setting(
        0,
        "Number of reduction servers to start on this node, for example to try them out. Servers "
        "are faster than the ring only on separate machines, where `reknit service reduction` "
        "starts them. A job uses its servers while they number more than half of its nodes.",
        modes=RING,
    )
    data_dir: LocalPath = _setting(
        "",
        "Local directory in which `reknit.open` caches files, under `reknit-data-UID`. Default: a "
        "subdirectory of the state directory.",
        metavar="DIR",
    )
    data_size: NonNegativeInt = _setting(
        0,
        "Maximum size of the local data cache in GiB. 0 uses all but 10% of the disk.",
        metavar="GIB",
    )
    snapshot_memory: NonNegativeInt = _setting(
        0,
        "Host memory in MiB that this node may use for snapshots, which need three times its "
        "share of the training state and of the replicas. If they need more, only checkpoints "
        "are saved. 0 uses 80% of the free memory.",
        metavar="MIB",
    )
    grace: NonNegativeFloat = _setting(
        30.0,
        "Seconds that workers have to exit after a stop signal before they are killed.",
        env="PET_SHUTDOWN_TIMEOUT TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
        flags="--grace --shutdown-timeout",
    )
    failure_grace: NonNegativeFloat = _setting(
        5.0,
        "Seconds that the other ranks have to exit after a failure before they are killed, at "
        "most --grace. A rank that is blocked in a collective is killed without this wait.",
        modes=RESTART,
    )
    accelerate_config: LocalPath = _setting(
        "",
        "Configuration file of `accelerate launch` to apply, including mixed precision, FSDP and "
        "DeepSpeed. `default` selects Accelerate's default file, and `none` hides the notice "
        "that this file is ignored.",
        modes=RESTART,
        metavar="FILE|default|none",
    )
    device_check: bool = _setting(
        True,
        "Check for a lost GPU after a failure and during a hang, and for an InfiniBand port that "
        "has gone down after a communication failure, so that the job can exclude this node.",
        modes=RESTART,
    )
    health_check: str = _setting(
        "",
        "Shell command that checks this node when it starts, and after it may have caused a "
        "failure or a NaN. If the command fails, the node is quarantined until the command "
        "succeeds, and a spare node takes over.",
        modes=RESTART,
        metavar="COMMAND",
    )
    health_check_timeout: PositiveFloat = _setting(
        120.0,
        "Seconds after which the command of --health-check is killed and counts as failed.",
        modes=RESTART,
    )
    health_port: Port = _setting(
        0,
        "Port for this node's /livez and /readyz health probes. 0 disables the probes.",
        metavar="PORT",
    )
    preempt_url: str = _setting(
        "",
        "Metadata service to poll for preemption notices: aws, gcp, azure or a URL. After a "
        "notice, this node leaves the job gracefully. With gcp or azure, --grace defaults to 25.",
        metavar="URL",
    )
    preempt_file: LocalPath = _setting(
        "",
        "File that signals preemption. When the file appears, this node leaves the job gracefully.",
        metavar="PATH",
    )


@dataclasses.dataclass(frozen=True, repr=False)
class CheckpointSettings:
    """Settings for the location, frequency and retention of checkpoints."""

    checkpoint_dir: Directory = _setting(
        "",
        "Directory for checkpoints, shared by all nodes, or an object store URL such as "
        "s3://bucket/runs. Default: a subdirectory of the job's state directory.",
        metavar="DIR",
    )
    checkpoints: bool = _setting(
        True,
        "Write checkpoints. Without them, the state is only in memory, so a stop or the loss of "
        "all nodes discards it, and the nodes need no shared or lasting directory.",
    )
    snapshot_every: NonNegativeInt = _setting(
        0,
        "Take a snapshot in memory every N steps, unless the script sets its own interval. With 0, "
        "snapshots take about 1.5% of the training time at first, and less without failures.",
        modes=RESTART,
    )
    checkpoint_every_steps: NonNegativeInt = _setting(
        0, "Save a checkpoint every N steps. 0 disables this schedule."
    )
    checkpoint_every_seconds: NonNegativeFloat = _setting(
        0.0,
        "Save a checkpoint at this interval, in seconds. 0 disables this schedule. If no "
        "schedule is set, reknit saves every 300 seconds.",
    )
    keep: PositiveInt = _setting(
        3, "Number of recent checkpoints to keep. A resumed run inherits this value."
    )
    keep_every: Duration = _setting(
        0.0,
        "Also keep the first checkpoint of each interval of this length, such as 6h or 1d, for "
        "rollbacks. The unit is required. 0 keeps no such checkpoints. A resumed run inherits "
        "this value.",
        metavar="DURATION",
    )
    resume: RunToResume = _setting(
        "auto",
        "Checkpoint to resume from. `auto`: if --job is set or Slurm requeues the job, the same "
        "command resumes its unfinished run. `latest`: resume from the job's latest checkpoint, "
        "even if the command has changed or the run has completed. `never`: start at step 0. A "
        "run ID from `reknit checkpoints ls`: resume from the latest checkpoint of that run.",
        metavar="auto|latest|never|RUN",
    )
    rollback_to: OptionalStep = _setting(
        None,
        "Resume the job's stopped, failed or completed run from the checkpoint of this step, and "
        "abandon all later ones. A second rollback to the same step also needs --resume RUN, so "
        "a requeue does not roll back again.",
        modes=RESTART,
        metavar="STEP",
    )
    skip_steps: Steps = _setting(
        "",
        "Steps that state.loop() or an attached Trainer skips, such as 121 or 121,200-250. Steps "
        "count from 1, and ranges are inclusive. The steps are recorded with the run, so later "
        "resumes skip them too. `none` clears the recorded steps.",
        modes=RESTART,
        metavar="STEPS",
    )


@dataclasses.dataclass(frozen=True, repr=False)
class ControlSettings:
    """Settings for finding or starting the control plane: the NATS broker and the services."""

    home: LocalPath = _setting(
        "",
        "State directory for the jobs on this machine. Default: ~/.local/state/reknit.",
        flags=None,
    )
    nats: str = _setting(
        "",
        "NATS broker to use: nats://user:password@host:port, host:port, a job's endpoint.json, "
        "or a credentials file. Separate the brokers of a cluster with commas. Default: the "
        "broker of `reknit up` if it is running, otherwise the job's own broker.",
        metavar="URL",
    )
    nats_replicas: NonNegativeInt = _setting(
        0,
        "Number of brokers in a NATS cluster that store each event. 0 uses 3 if the cluster has "
        "at least 3 brokers.",
    )
    port: Port = _setting(
        0, "Port of the broker, if this command starts one. 0 selects a free port.", metavar="PORT"
    )
    secret_file: LocalPath = _setting(
        "",
        "File that holds the value of REKNIT_SECRET. Without either, a secret is generated in the "
        "job's directory.",
        metavar="FILE",
    )
    secret: str = _setting(
        "",
        "Secret from which the nodes derive each job's passwords and TLS keys. Generate it with "
        "`openssl rand -hex 32`, and use it on all nodes. --secret-file takes precedence.",
        flags=None,
        secret=True,
    )
    nats_system_password: Verbatim = _exported_setting(
        "",
        "Password of the NATS user `system` on the broker given by --nats. reknit uses this "
        "account to be notified when a client disconnects.",
        secret=True,
    )


@dataclasses.dataclass(frozen=True, repr=False)
class MonitorSettings:
    """Settings of the monitor service. They apply to the command that starts the service."""

    alert_webhook: HttpUrl = _exported_setting("", "URL to which alerts are posted.", secret=True)
    alert_format: Literal["auto", "json", "slack"] = _exported_setting(
        "auto", "Payload format of the alert webhook: json or slack. `auto` infers it from the URL."
    )
    alert_command: str = _exported_setting(
        "",
        "Shell command to run for alerts. It receives the headline as $1, the text as $2, and "
        "JSON on stdin.",
        secret=True,
    )
    alert_severity: Literal["info", "warning", "critical"] = _exported_setting(
        "info",
        "Minimum severity of the alerts that are sent to the alert webhook or command: info, "
        "warning or critical.",
    )
    provider: str = _exported_setting(
        "",
        "Backend that starts and stops nodes for --autoscale: local, slurm:SCRIPT, "
        "kubernetes:job/NAME, kubernetes:statefulset/NAME or command:PATH.",
    )
    provider_jobs: Names = _exported_setting(
        "", "In a secured cluster, the names of the jobs for which the autoscaler may start nodes."
    )
    monitor_host: str = _exported_setting(
        "",
        "Address on which the dashboard and the metrics are served. Default: the loopback address.",
    )
    monitor_allowed_hosts: str = _exported_setting(
        "",
        "Comma-separated host names, without ports, under which browsers open the dashboard, "
        "such as that of a proxy. IP addresses, localhost and this machine's hostname are always "
        "allowed.",
    )
    monitor_port: Port = _exported_setting(
        0, "Port of the dashboard and the metrics. 0 selects a free port."
    )
    monitor_token_file: LocalPath = _exported_setting(
        "",
        "File in which `reknit service monitor` stores the dashboard's access token. Default: "
        "monitor.token in the state directory.",
    )


@dataclasses.dataclass(frozen=True, repr=False)
class LogSettings:
    """Settings for the logs of reknit's own processes."""

    log_level: LogLevel = _exported_setting(
        "info", "Lowest level that reknit logs: debug, info, warning or error."
    )
    log_format: LogFormat = _exported_setting(
        "text", "Format of reknit's logs: text, or json for one object per line."
    )


def _ignored_flag(flag: str, env: str = "") -> Any:
    """Declare a torchrun flag that is accepted for compatibility but has no effect."""
    return _setting(
        "", f"Accepted for compatibility with torchrun's {flag}. Has no effect.", env=env
    )


@dataclasses.dataclass(frozen=True, repr=False)
class TorchrunSettings:
    """The flags of torchrun that have no counterpart in the other groups.

    See docs/reference/torchrun-flags.md.
    """

    module: bool = _setting(
        False, "Run SCRIPT as a module, like python -m.", env="PET_MODULE", flags="--module -m"
    )
    no_python: bool = _setting(
        False,
        "Execute SCRIPT directly, without the Python interpreter.",
        modes=RESTART,
        env="PET_NO_PYTHON",
        flags="--no-python",
    )
    run_path: bool = _setting(
        False,
        "Run SCRIPT as a Python file, even with --no-python or --module.",
        env="PET_RUN_PATH",
        flags="--run-path",
    )
    standalone: bool = _setting(
        False,
        "Start a broker for this job, even if `reknit up` is running. Overrides --rdzv-backend, "
        "--rdzv-endpoint and --rdzv-id.",
        env="PET_STANDALONE",
        flags="--standalone",
    )
    rdzv_endpoint: str = _setting(
        "",
        "Rendezvous address of the job. The node at HOST starts the broker on PORT (default "
        "29400). Set the same REKNIT_SECRET on all nodes.",
        env="PET_RDZV_ENDPOINT",
        metavar="HOST:PORT",
    )
    rdzv_id: str = _setting(
        "",
        "ID of the job, the same on all nodes. Ranks receive it as TORCHELASTIC_RUN_ID.",
        env="PET_RDZV_ID",
        metavar="ID",
    )
    rdzv_backend: str = _setting(
        "static",
        "Rendezvous backend, as in torchrun. With `static`, --node-rank determines the order of "
        "the nodes. With any other value, reknit assigns the node ranks.",
        env="PET_RDZV_BACKEND",
    )
    rdzv_conf: KeyValues = _setting(
        "",
        "Rendezvous options as KEY=VALUE: join_timeout, timeout, last_call_timeout and is_host. "
        "join_timeout limits the wait for the broker and for missing nodes; its default is 600 "
        "seconds, and 0 means no limit.",
        env="PET_RDZV_CONF",
    )
    node_rank: OptionalIndex = _setting(
        -1,
        "Rank of this node in a static rendezvous. Node 0 starts the broker. With -1, reknit "
        "assigns the node ranks.",
        env="PET_NODE_RANK",
    )
    master_addr: str = _setting(
        "127.0.0.1",
        "Address of node 0 in a static rendezvous.",
        env="PET_MASTER_ADDR",
        metavar="HOST",
    )
    master_port: Port = _setting(
        29500,
        "Port of the broker on node 0 in a static rendezvous. In a single-node job in restart "
        "mode, this sets MASTER_PORT, which is otherwise a free port.",
        env="PET_MASTER_PORT",
        metavar="PORT",
    )
    role: str = _setting(
        "default",
        "Role name of the workers, as in torchrun. Sets ROLE_NAME and the line prefix of --tee.",
        modes=RESTART,
        env="PET_ROLE",
    )
    log_dir: LocalPath = _setting(
        "",
        "Base directory for the log files that --redirects and --tee write, and for error files.",
        modes=RESTART,
        env="PET_LOG_DIR",
        metavar="DIR",
    )
    redirects: Streams = _setting(
        "",
        "Redirect output to log files instead of the console: 1 for stdout, 2 for stderr, or 3 "
        "for both. To set a value per local rank, use a list such as 0:1,1:3.",
        modes=RESTART,
        env="PET_REDIRECTS",
        flags="--redirects -r",
        metavar="STREAMS",
    )
    tee: Streams = _setting(
        "",
        "Write output to log files and, with a prefix, to the console. Takes the same values as "
        "--redirects.",
        modes=RESTART,
        env="PET_TEE",
        flags="--tee -t",
        metavar="STREAMS",
    )
    local_ranks_filter: LocalRanks = _setting(
        "",
        "Show only the output of these local ranks on the console.",
        modes=RESTART,
        env="PET_LOCAL_RANKS_FILTER",
        metavar="RANKS",
    )
    duplicate_stdout_filters: Verbatim = _setting(
        "",
        "Copy the stdout lines of --tee that contain one of these comma-separated strings to a "
        "separate file.",
        modes=RESTART,
        env="PET_DUPLICATE_STDOUT_FILTERS",
    )
    duplicate_stderr_filters: Verbatim = _setting(
        "",
        "Copy the stderr lines of --tee that contain one of these comma-separated strings to a "
        "separate file.",
        modes=RESTART,
        env="PET_DUPLICATE_STDERR_FILTERS",
    )
    signals_to_handle: SignalNames = _setting(
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "Signals that are forwarded to the ranks and stop this node. SIGTERM and SIGINT are "
        "always included. SIGHUP applies only to restart mode.",
        value_modes={"SIGHUP": RESTART},
        env="PET_SIGNALS_TO_HANDLE",
        metavar="SIGNALS",
    )
    virtual_local_rank: bool = _setting(
        False,
        "Set LOCAL_RANK to 0 in every rank, and select the rank's GPU with CUDA_VISIBLE_DEVICES.",
        modes=RESTART,
        env="PET_VIRTUAL_LOCAL_RANK",
        flags="--virtual-local-rank",
    )
    numa_binding: Literal["off", "node", "socket", "exclusive", "core-complex"] = _setting(
        "off",
        "Bind each rank to CPUs near its GPU, as in torchrun. The modes are node, socket, "
        "exclusive and core-complex.",
        modes=RESTART,
        metavar="MODE",
    )
    monitor_interval: str = _ignored_flag("--monitor-interval", "PET_MONITOR_INTERVAL")
    start_method: str = _ignored_flag("--start-method", "PET_START_METHOD")
    event_log_handler: str = _ignored_flag("--event-log-handler", "PET_EVENT_LOG_HANDLER")
    logs_specs: str = _ignored_flag("--logs-specs")


@dataclasses.dataclass(frozen=True, repr=False)
class Settings:
    """The values of all settings, by group."""

    job: JobSettings
    node: NodeSettings
    checkpoint: CheckpointSettings
    control: ControlSettings
    monitor: MonitorSettings
    log: LogSettings
    torchrun: TorchrunSettings
    # Maps each setting's name to its source: `flag --slots`, `environment REKNIT_SLOTS`, `file …`
    # or `default`.
    sources: Mapping[str, str]

    @property
    def mode(self) -> Mode:
        """The mode in which `reknit run` runs the job."""
        return "ring" if self.job.ring else "restart"

    def given(self, name: str) -> bool:
        """Return whether a flag, an environment variable or a config file has set `name`."""
        return self.sources[name] != "default"

    def is_from_flag(self, name: str) -> bool:
        """Return whether the value of the setting `name` comes from the command line."""
        return self.sources[name].startswith("flag ")

    def with_value(self, name: str, value: Any, source: str) -> Self:
        """Return a copy in which the setting `name` has another value and source."""
        attribute = group_of(name)
        group = dataclasses.replace(getattr(self, attribute), **{name: value})
        return dataclasses.replace(
            self, sources={**self.sources, name: source}, **{attribute: group}
        )

    def items(self) -> Iterator[tuple[str, Any, str, str]]:
        """Yield the name, value, source and help text of every setting. Secrets are not masked."""
        for attribute in GROUPS:
            for name, value in vars(getattr(self, attribute)).items():
                yield name, value, self.sources[name], get_help_text(name)

    def exported(self) -> dict[str, str]:
        """Return the environment variables through which child processes receive settings."""
        return {
            env_names(name)[0]: str(value)
            for name, value, _source, _doc in self.items()
            if field_of(name).metadata["exported"] and self.given(name)
        }


GROUPS: dict[str, Any] = {
    name: group for name, group in Settings.__annotations__.items() if name != "sources"
}
"""Maps each attribute of `Settings`, such as `job` or `node`, to its dataclass."""
_FIELDS: dict[str, dataclasses.Field[Any]] = {
    field.name: field for group in GROUPS.values() for field in dataclasses.fields(group)
}
NAMES = tuple(_FIELDS)


def masked(name: str, value: Any) -> Any:
    """Return a setting's value with passwords and other secrets masked."""
    if name == "nats" and isinstance(value, str):
        # A comma can be part of a password, unless a scheme follows it.
        addresses = re.split(r",(?=\s*\w+://)", value)
        return ",".join(
            re.sub(r"\A(\s*\w+://)?.+@", rf"\1{MASK}@", address) for address in addresses
        )
    if value and _FIELDS[name].metadata["secret"]:
        return MASK
    return value


def field_of(name: str) -> dataclasses.Field[Any]:
    """Return the dataclass field that declares a setting.

    Its metadata includes the help text and the flags.
    """
    return _FIELDS[name]


def group_of(name: str) -> str:
    """Return the attribute of `Settings` that holds a setting, such as `job`."""
    return next(attribute for attribute, group in GROUPS.items() if hasattr(group, name))


def modes_of(name: str) -> Modes:
    """Return the modes that use a setting."""
    return tuple(_FIELDS[name].metadata["modes"])


def get_help_text(name: str) -> str:
    """Return the help text of a setting."""
    return str(_FIELDS[name].metadata["doc"])


def env_names(name: str) -> tuple[str, ...]:
    """Return the environment variables of a setting, in order of precedence.

    Blank variables count as unset.
    """
    return (f"REKNIT_{name.upper()}", *_FIELDS[name].metadata["env_aliases"])


def flag_of(name: str) -> str:
    """Return the primary command-line flag of a setting, such as `--nproc-per-node`."""
    if flags := _FIELDS[name].metadata["flags"]:
        return str(flags[0])
    return "--" + name.replace("_", "-")
