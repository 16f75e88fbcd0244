"""Declares every setting: its type, default and help text. `reknit.config.resolve` finds the values.

A setting has one name everywhere: `slots` here, the flag `--slots` of `reknit run`, the variable `REKNIT_SLOTS`, and
`slots = 8` in `reknit.toml`. Settings that torchrun also has are read from its `PET_*` variables too.

To add a flag to `reknit run`, add a field to one of the groups below. The flag, the variable, the TOML key and the row
in `reknit config show` are generated from it. The value is then copied to every field of the same name:

- `JobSettings` and `CheckpointSettings` are copied to `JobSubmitted` (`events/job.py`), which the services read.
- `JobSubmitted` and `NodeSettings` are copied to `RunContext` (`config/child_process_env.py`), which agents and workers
  read.
"""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Iterator, Mapping
from typing import Any, Literal, get_type_hints

from .value_types import (
    ONE_NODE,
    AtMostAnHour,
    Directory,
    HostSource,
    HttpUrl,
    JobName,
    KeyValues,
    Labels,
    LocalRanks,
    LogFormat,
    LogLevel,
    MetricGoal,
    Names,
    NodeName,
    NodeRange,
    NonNegativeFloat,
    NonNegativeInt,
    OptionalIndex,
    Overhead,
    Port,
    PositiveFloat,
    PositiveInt,
    RunToResume,
    ScalingGoal,
    SignalNames,
    Streams,
    WorkerCount,
)

MASK = "********"


def _setting(
    default: Any,
    doc: str,
    *,
    also: tuple[str, ...] = (),
    flags: str | None = "",
    metavar: str = "",
    hidden: bool = False,
    secret: bool = False,
    exported: bool = False,
) -> Any:
    """Declare a setting. The annotation of the field is its type; see `reknit.config.value_types`.

    Args:
        default: The value if no flag, variable or file sets one.
        doc: The help text.
        also: Environment variables besides `REKNIT_<NAME>`.
        flags: The flags, separated by spaces, if they differ from `--name`. With None, `reknit run` has no flag.
        metavar: The name of the value in the help. The default is N for integers and SECONDS for other numbers.
        hidden: Omit the flag from `--help`.
        secret: Mask the value in `reknit config show` and in error messages, and withhold it from the user's script.
        exported: Pass the value to child processes as `REKNIT_<NAME>`.
    """
    metadata = {
        "doc": doc,
        "also": also,
        "flags": None if flags is None else tuple(flags.split()),
        "metavar": metavar
        or ("N" if isinstance(default, int) else "SECONDS" if isinstance(default, float) else "TEXT"),
        "hidden": hidden,
        "secret": secret,
        "exported": exported,
    }
    return dataclasses.field(default=default, repr=not secret, metadata=metadata)


def _exported(default: Any, doc: str, *, secret: bool = False) -> Any:
    """Declare a setting without a flag that reaches the code that uses it through the environment."""
    return _setting(default, doc, flags=None, secret=secret, exported=True)


@dataclasses.dataclass(frozen=True, slots=True)
class JobSettings:
    """The job: the same on every node that takes part."""

    job: JobName = _setting(
        "",
        "Name of the job. Default: the value of --rdzv-id, or the script's name and 4 random characters.",
        flags="--job -j",
        metavar="NAME",
    )
    run_id: str = _setting(
        "",
        "What the platform calls this run, on all its nodes and each time that they are started: one that comes after "
        "its end has nothing to do. By default the Slurm job and step.",
        metavar="ID",
    )
    nnodes: NodeRange = _setting(
        ONE_NODE,
        "Nodes that the job needs and takes at most, as MIN:MAX or one number.",
        also=("PET_NNODES",),
        metavar="MIN:MAX",
    )
    nproc_per_node: WorkerCount = _setting(
        1,
        "Workers on this node. gpu, xpu and cpu start one per device or CPU; auto prefers accelerators to CPUs.",
        also=("PET_NPROC_PER_NODE",),
        metavar="N|auto|gpu|cpu",
    )
    slots: NonNegativeInt = _setting(
        0, "Slots of a step (global batch = slots x micro-batch); 0: the number in the script holds."
    )
    seed: OptionalIndex = _setting(
        -1,
        "Seed Python, NumPy and torch identically in every process before the script starts. With -1, nothing is "
        "seeded, except under --ring, which selects a seed for each run.",
    )
    spares: NonNegativeInt = _setting(
        0,
        "Ring mode only: extra workers that hold the current state and replace failed workers. In restart mode, nodes "
        "beyond the maximum of --nnodes wait as spares.",
    )
    ring: bool = _setting(
        False,
        "Start in ring mode, and replace the Trainer classes of transformers and Lightning with the ring Trainers.",
    )
    tf_config: bool = _setting(False, "Set TF_CONFIG in every rank, for TensorFlow's MultiWorkerMirroredStrategy.")
    max_restarts: NonNegativeInt = _setting(
        100,
        "Maximum number of restarts in the whole job. If this is not set, restart mode also stops when the same "
        "failure repeats.",
        also=("PET_MAX_RESTARTS",),
    )
    stuck_after: NonNegativeFloat = _setting(
        0.0,
        "Treat a worker as failed when the others have waited this long for it. With 0, ring mode uses 120 seconds "
        "and restart mode has no limit.",
    )
    hang_alert_after: PositiveFloat = _setting(
        30.0,
        "Restart mode only: raise an alert that names a rank when the other ranks have waited this long for it.",
    )
    verify_weights: bool = _setting(True, "Compare the weights of all workers in every step, before it is committed.")
    numerics: Literal["strict", "relaxed"] = _setting(
        "strict",
        "strict: a worker whose arithmetic differs is refused; relaxed: it is let in, the run is not exact, "
        "and weights are not compared.",
        metavar="strict|relaxed",
    )
    transport: Literal["tcp", "nccl"] = _setting(
        "tcp",
        "How gradients travel: tcp, over the ring's own links; nccl, from GPU to GPU. The bits are the same.",
        metavar="tcp|nccl",
    )
    allow_chaos: bool = _setting(
        False, "Workers obey `reknit debug chaos`, which spoils what they hold.", also=("REKNIT_CHAOS",)
    )
    gossip: Literal["train", "fast", "off"] = _setting(
        "train",
        "Nodes watch each other over UDP: train, a silent one is known after 1.5 s; fast, after 0.8 s; off.",
        metavar="train|fast|off",
    )
    foresee: Literal["observe", "suggest", "act"] = _setting(
        "suggest",
        "What follows when a worker or node is about to fail: observe, an alert; suggest, it names the remedy; act, "
        "that is done before it fails.",
        metavar="observe|suggest|act",
    )
    autoscale: ScalingGoal = _setting(
        "",
        "What the number of workers follows: efficiency=0.8, deadline=6h or cost. It is suggested; with `act,` before "
        "it, done.",
        metavar="GOAL",
    )
    last_call: NonNegativeFloat = _setting(3.0, "Seconds to wait for more workers once the minimum is there.")


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSettings:
    """This node only."""

    node: NodeName = _setting("", "Name of this node; by default the host's name.", metavar="NAME")
    host: str = _setting(
        "",
        "Address of this node that the others can reach; by default the one on the route to the broker.",
        also=("PET_LOCAL_ADDR",),
        flags="--host --local-addr",
        metavar="ADDR",
    )
    threads: NonNegativeInt = _setting(
        0,
        "Ring mode only: intra-op threads per worker. 0 uses OMP_NUM_THREADS, or 1 if that is unset. Results are "
        "bitwise reproducible only with the same thread count.",
    )
    labels: Labels = _setting(
        "",
        "What this node says of itself, KEY=VALUE; the ring goes through one region, zone and rack before the next, "
        "and speed=0.5 is half as fast as a node without it.",
        flags="--label",
        metavar="KEY=VALUE",
    )
    discover: HostSource = _setting(
        "",
        "Where the list of the hosts that take part is: script:PATH, which prints it, or file:PATH.",
        metavar="script:…|file:…",
    )
    discover_every: PositiveFloat = _setting(2.0, "Seconds between two readings of the hosts that take part.")
    log_size: NonNegativeInt = _setting(
        100,
        "MiB of a worker's log after which it is begun anew; the one before stays, as `.1`. 0: it grows for ever.",
        metavar="MIB",
    )
    memory: NonNegativeInt = _setting(
        0,
        "MiB that this node's workers may take together, for what is foreseen; 0: what the machine has, or its cgroup.",
        metavar="MIB",
        hidden=True,
    )
    preload: bool = _setting(
        True,
        "Restart ranks from a process that has the script's third-party imports loaded. With --no-preload, every "
        "restart imports them again.",
    )
    lanes: bool = _setting(
        True,
        "Neighbouring workers on one host hand gradients over through shared memory, not the loopback.",
    )
    encrypt_links: bool = _setting(
        True,
        "In a secured cluster, encrypt what workers send each other; off only where the network is trusted.",
    )
    trust_network: bool = _setting(
        False,
        "In a secured cluster, allow torch's own unauthenticated connections: restart mode across hosts, and "
        "--transport nccl. reknit's connections stay authenticated and encrypted.",
    )
    overlap: bool = _setting(
        False,
        "In ring mode, start reducing gradients during the backward pass. Helps CPU training on slow networks.",
    )
    data_dir: str = _setting(
        "",
        "Folder on a disk of this node for the files that `reknit.open` has read; by default inside the home.",
        metavar="DIR",
    )
    data_size: NonNegativeInt = _setting(0, "GiB that they may take; 0: all but a tenth of the disk.", metavar="GIB")
    data_copies: PositiveInt = _setting(
        2, "Nodes that keep each of them: a lost node's files are read from another one."
    )
    upload_limit: NonNegativeFloat = _setting(
        0.0,
        "MiB a second that this node sends to an object store for checkpoints, on average; 0: all that the line takes.",
        metavar="MIB",
    )
    grace: NonNegativeFloat = _setting(
        30.0,
        "Seconds that workers have to exit after a stop signal before they are killed.",
        also=("PET_SHUTDOWN_TIMEOUT", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"),
        flags="--grace --shutdown-timeout",
    )
    health_port: Port = _setting(
        0, "Port at which this node answers probes, /livez and /readyz; 0: none.", metavar="PORT"
    )
    preempt_url: str = _setting(
        "",
        "Who says that this machine is taken back soon: aws, gcp, azure or an address; the node then leaves politely.",
        metavar="URL",
    )
    preempt_file: str = _setting("", "The same by a file: once it is there, the node leaves politely.", metavar="PATH")


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointSettings:
    """Checkpoints: where, how often, how many."""

    checkpoint_dir: Directory = _setting(
        "",
        "Folder of the checkpoints, the same on all nodes, or an address such as s3://bucket/runs; by default inside "
        "the job's folder of the home.",
        metavar="DIR",
    )
    checkpoint_every_steps: NonNegativeInt = _setting(0, "Take a checkpoint every so many steps; 0: not by steps.")
    checkpoint_every_seconds: NonNegativeFloat = _setting(
        0.0, "Take a checkpoint every so many seconds; 0: not by time."
    )
    checkpoint_overhead: Overhead = _setting(
        0.0,
        "Take checkpoints as often as costs this part of the training's time, such as 1%; 0: not by cost.",
        metavar="SHARE",
    )
    keep: PositiveInt = _setting(3, "Newest checkpoints that are kept.")
    keep_best: MetricGoal = _setting(
        "",
        "Keep the best one too, by a metric of ring.evaluate: each state that it is measured of is saved. Of a loss "
        "less is better; of others say it, as in max:accuracy.",
        metavar="METRIC",
    )
    resume: RunToResume = _setting(
        "auto",
        "Where a new run starts. auto: with --job, the same command resumes the job's unfinished run. latest: resume "
        "from the job's latest checkpoint, even if the command has changed or the run has completed. never: start at "
        "step 0. A run ID from `reknit checkpoints ls`: resume from the latest checkpoint of that run.",
        metavar="auto|latest|never|RUN",
    )
    init_from: str = _setting(
        "",
        "Begin a new run with the weights of a file, the same on all nodes: .safetensors, .pt, a folder of Hugging "
        "Face's or DCP's, a checkpoint's or another job's.",
        metavar="PATH",
    )


@dataclasses.dataclass(frozen=True, slots=True)
class ControlSettings:
    """Where the control plane is."""

    home: str = _setting(
        "", "Folder for what the jobs leave on this machine; ~/.local/state/reknit by default.", flags=None
    )
    nats: str = _setting(
        "",
        "Broker to use: nats://user:password@host:port, host:port, the path of a job's endpoint.json or of a key. "
        "Several of one cluster with commas between them. By default that of `reknit up`, else one of the job's own.",
        metavar="URL",
    )
    nats_replicas: NonNegativeInt = _setting(
        0, "On how many brokers of a cluster each event is stored; 0: on 3 if it has as many."
    )
    standby: bool = _setting(False, "A second membership service decides too: nothing waits when one of them is gone.")
    port: Port = _setting(0, "Port of a broker that is started here; 0: a free one.", metavar="PORT")
    secret_file: str = _setting(
        "",
        "File that holds the job's secret, which must be the same on all nodes. Default: derived from REKNIT_SECRET, "
        "or generated in the job's directory.",
        metavar="FILE",
    )
    secret: str = _setting(
        "",
        "Secret that all nodes share. Each job derives its own secret from it. --secret-file overrides it.",
        flags=None,
        secret=True,
    )
    nats_system_password: str = _exported(
        "", "Password of the user `system` on the broker of --nats, which reports closed connections.", secret=True
    )


@dataclasses.dataclass(frozen=True, slots=True)
class MonitorSettings:
    """The monitor service. These settings apply to the command that starts it. See docs/monitor.md."""

    alert_webhook: HttpUrl = _exported("", "URL to which alerts are posted.", secret=True)
    alert_format: Literal["auto", "json", "slack", "alertmanager", "alertmanager-webhook"] = _exported(
        "auto", "Format of the webhook: json, slack, alertmanager or alertmanager-webhook. auto selects it by the URL."
    )
    alert_command: str = _exported(
        "", "Shell command to run for alerts. $1 is a headline, $2 is the text, and stdin is JSON.", secret=True
    )
    alert_severity: Literal["info", "warning", "critical"] = _exported(
        "info", "Lowest severity that is sent to the webhook and the command: info, warning or critical."
    )
    alert_group: AtMostAnHour = _exported(5.0, "Seconds for which alerts are collected into one notification.")
    provider: str = _exported(
        "",
        "Starts and stops nodes for --autoscale: local, slurm:SCRIPT, kubernetes:job/NAME, "
        "kubernetes:statefulset/NAME or command:PATH.",
    )
    provider_jobs: Names = _exported("", "In a secured cluster, the jobs for which the provider may start nodes.")
    monitor_host: str = _exported("", "Address of the dashboard and the metrics. Default: the loopback address.")
    monitor_port: Port = _exported(0, "Port of the dashboard and the metrics. 0 selects a free port.")
    monitor_port_file: str = _exported("", "File to which `reknit service monitor` writes the dashboard's port.")
    monitor_token_file: str = _exported(
        "",
        "File in which `reknit service monitor` keeps the dashboard's token. Without it, the dashboard is read-only.",
    )


@dataclasses.dataclass(frozen=True, slots=True)
class LogSettings:
    """The logs of reknit's own processes."""

    log_level: LogLevel = _exported("info", "Lowest level that reknit logs: debug, info, warning or error.")
    log_format: LogFormat = _exported("text", "Format of reknit's logs: text, or json for one object per line.")


def _unused(flag: str, *variables: str) -> Any:
    """A torchrun flag that is accepted for compatibility."""
    return _setting("", f"Has no effect. torchrun's {flag} is accepted.", also=variables, hidden=True)


@dataclasses.dataclass(frozen=True, slots=True)
class TorchrunSettings:
    """The flags of torchrun that have no counterpart in the other groups. See docs/torchrun-flags.md."""

    module: bool = _setting(False, "Run SCRIPT as a module, like python -m.", also=("PET_MODULE",), flags="--module -m")
    no_python: bool = _setting(
        False,
        "Execute SCRIPT directly, without the Python interpreter.",
        also=("PET_NO_PYTHON",),
        flags="--no-python",
    )
    run_path: bool = _setting(
        False,
        "Run SCRIPT as a Python file, even with --no-python or --module.",
        also=("PET_RUN_PATH",),
        flags="--run-path",
        hidden=True,
    )
    standalone: bool = _setting(
        False,
        "Start a broker for this job, even if `reknit up` is running. Overrides --rdzv-backend, --rdzv-endpoint and "
        "--rdzv-id.",
        also=("PET_STANDALONE",),
        flags="--standalone",
    )
    rdzv_endpoint: str = _setting(
        "",
        "Address at which the nodes meet. The node at HOST starts the broker on PORT (default 29400). Set the same "
        "REKNIT_SECRET on all nodes.",
        also=("PET_RDZV_ENDPOINT",),
        metavar="HOST:PORT",
    )
    rdzv_id: str = _setting(
        "",
        "ID of the job, the same on all nodes. Ranks receive it as TORCHELASTIC_RUN_ID.",
        also=("PET_RDZV_ID",),
        metavar="ID",
    )
    rdzv_backend: str = _setting(
        "static",
        "With static, --node-rank orders the nodes. With any other value, reknit orders them.",
        also=("PET_RDZV_BACKEND",),
        hidden=True,
    )
    rdzv_conf: KeyValues = _setting(
        "",
        "Rendezvous options as KEY=VALUE: join_timeout, timeout, last_call_timeout and is_host.",
        also=("PET_RDZV_CONF",),
        hidden=True,
    )
    node_rank: OptionalIndex = _setting(
        -1,
        "Static rendezvous: the rank of this node. Node 0 starts the broker. -1 lets reknit order the nodes.",
        also=("PET_NODE_RANK",),
    )
    master_addr: str = _setting(
        "127.0.0.1", "Static rendezvous: the address of node 0.", also=("PET_MASTER_ADDR",), metavar="HOST"
    )
    master_port: Port = _setting(
        29500,
        "Static rendezvous: the port of the broker on node 0. In a single-node job, the MASTER_PORT of the ranks, "
        "which is a free port unless this is set.",
        also=("PET_MASTER_PORT",),
        metavar="PORT",
    )
    role: str = _setting("default", "The value of ROLE_NAME, and the prefix of --tee.", also=("PET_ROLE",), hidden=True)
    log_dir: str = _setting(
        "",
        "Base directory for the files of --redirects and --tee, and for error files.",
        also=("PET_LOG_DIR",),
        metavar="DIR",
    )
    redirects: Streams = _setting(
        "",
        "Write output to log files instead of the console: 1 is stdout, 2 is stderr, 3 is both. 0:1,1:3 selects "
        "streams by local rank.",
        also=("PET_REDIRECTS",),
        flags="--redirects -r",
        metavar="STREAMS",
    )
    tee: Streams = _setting(
        "",
        "Write output to log files and, with a prefix, to the console. Takes the same values as --redirects.",
        also=("PET_TEE",),
        flags="--tee -t",
        metavar="STREAMS",
    )
    local_ranks_filter: LocalRanks = _setting(
        "",
        "Show only the output of these local ranks on the console.",
        also=("PET_LOCAL_RANKS_FILTER",),
        metavar="RANKS",
    )
    duplicate_stdout_filters: str = _setting(
        "",
        "Copy the stdout lines of --tee that contain one of these comma-separated strings to a separate file.",
        also=("PET_DUPLICATE_STDOUT_FILTERS",),
        hidden=True,
    )
    duplicate_stderr_filters: str = _setting(
        "",
        "Copy the stderr lines of --tee that contain one of these comma-separated strings to a separate file.",
        also=("PET_DUPLICATE_STDERR_FILTERS",),
        hidden=True,
    )
    signals_to_handle: SignalNames = _setting(
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "Signals that are forwarded to the ranks and then stop this node. SIGTERM and SIGINT always do.",
        also=("PET_SIGNALS_TO_HANDLE",),
        metavar="SIGNALS",
    )
    virtual_local_rank: bool = _setting(
        False,
        "Set LOCAL_RANK to 0 in every rank, and select the rank's GPU with CUDA_VISIBLE_DEVICES.",
        also=("PET_VIRTUAL_LOCAL_RANK",),
        flags="--virtual-local-rank",
        hidden=True,
    )
    monitor_interval: str = _unused("--monitor-interval", "PET_MONITOR_INTERVAL")
    start_method: str = _unused("--start-method", "PET_START_METHOD")
    event_log_handler: str = _unused("--event-log-handler", "PET_EVENT_LOG_HANDLER")
    logs_specs: str = _unused("--logs-specs")
    numa_binding: str = _unused("--numa-binding")


@dataclasses.dataclass(frozen=True, slots=True)
class Settings:
    """The values of all settings, by group."""

    job: JobSettings
    node: NodeSettings
    checkpoint: CheckpointSettings
    control: ControlSettings
    monitor: MonitorSettings
    log: LogSettings
    torchrun: TorchrunSettings
    # setting name -> where it came from: `flag --slots`, `environment REKNIT_SLOTS`, `file …`, `default`.
    sources: Mapping[str, str]

    def given(self, name: str) -> bool:
        """Return True if a flag, the environment or a file sets this setting."""
        return self.sources[name] != "default"

    def items(self) -> Iterator[tuple[str, Any, str, str]]:
        """Yield the name, value, source and help text of every setting. Secrets are not masked."""
        for attribute, group in GROUPS.items():
            for field in dataclasses.fields(group):
                value = getattr(getattr(self, attribute), field.name)
                yield field.name, value, self.sources[field.name], field.metadata["doc"]

    def exported(self) -> dict[str, str]:
        """Return the environment variables that pass the exported settings to child processes."""
        return {
            env_names(name)[0]: str(value)
            for name, value, _source, _doc in self.items()
            if about(name).metadata["exported"] and self.given(name)
        }


GROUPS: dict[str, Any] = {name: group for name, group in get_type_hints(Settings).items() if name != "sources"}
"""The class of each group, by its attribute in `Settings`."""
_FIELDS: dict[str, dataclasses.Field[Any]] = {f.name: f for group in GROUPS.values() for f in dataclasses.fields(group)}
NAMES = tuple(_FIELDS)


def masked(name: str, value: Any) -> Any:
    """Return the value of a setting in a form that is safe to print."""
    if name == "nats" and isinstance(value, str):
        return ",".join(re.sub(r"\A(\s*\w+://)?.+@", rf"\1{MASK}@", address) for address in value.split(","))
    return MASK if value and _FIELDS[name].metadata["secret"] else value


def about(name: str) -> dataclasses.Field[Any]:
    """The field of a setting; its metadata are the arguments of `_setting`."""
    return _FIELDS[name]


def doc_of(name: str) -> str:
    """What a setting means, one sentence or two; the help text of its flag."""
    return str(_FIELDS[name].metadata["doc"])


def env_names(name: str) -> tuple[str, ...]:
    """Environment variables that set a setting; the first one that is set and not empty wins."""
    return (f"REKNIT_{name.upper()}", *_FIELDS[name].metadata["also"])


def flag_of(name: str) -> str:
    """The flag of a setting, as a person types it."""
    return str((*(_FIELDS[name].metadata["flags"] or ()), "--" + name.replace("_", "-"))[0])


def usable_cores() -> int:
    """How many cores this process may use."""
    return len(os.sched_getaffinity(0))
