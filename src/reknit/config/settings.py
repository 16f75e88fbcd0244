"""All settings there are: their kinds, defaults and meaning. `resolve` finds out what they are in a run.

The name of a setting is the same everywhere: `slots` here, `--slots` as a flag, `REKNIT_SLOTS` in the environment,
`slots = 8` in `reknit.toml`. What torchrun shares with us is also read from its `PET_*` variables.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator, Mapping
from typing import Any

from . import kinds
from .kinds import NodeSpan

MAX_NODE = 56  # longest node name: a worker is called `<node>-<number>`, and that must be a valid name too


def _setting(
    default: Any,
    parse: kinds.Parse,
    doc: str,
    *,
    also: tuple[str, ...] = (),
    flags: str = "",
    metavar: str = "",
    hidden: bool = False,
) -> Any:
    """A setting: its value if nobody says one, its kind, what it means.

    `also`: environment variables besides `REKNIT_<NAME>`; `flags`: where they are others than `--name`; `metavar`: what
    a flag's value is called, by default N for whole numbers, SECONDS for others; `hidden`: the flag is not in the help,
    only `reknit config show` tells of it.
    """
    metavar = metavar or ("N" if isinstance(default, int) else "SECONDS" if isinstance(default, float) else "TEXT")
    about = {"parse": parse, "doc": doc, "also": also, "flags": tuple(flags.split())}
    return dataclasses.field(default=default, metadata=about | {"metavar": metavar, "hidden": hidden})


@dataclasses.dataclass(frozen=True, slots=True)
class JobSettings:
    """The job: the same on every node that takes part."""

    job: str = _setting(
        "",
        kinds.name("the job's name"),
        "Name of the job. Default: the value of --rdzv-id, or the script's name and 4 random characters.",
        flags="--job -j",
        metavar="NAME",
    )
    run_id: str = _setting(
        "",
        kinds.text,
        "What the platform calls this run, on all its nodes and each time that they are started: one that comes after "
        "its end has nothing to do. By default the Slurm job and step.",
        metavar="ID",
    )
    nnodes: NodeSpan = _setting(  # noqa: RUF009  (a `dataclasses.field` in the end)
        kinds.ONE_NODE,
        kinds.span,
        "Nodes that the job needs and takes at most, as MIN:MAX or one number.",
        also=("PET_NNODES",),
        metavar="MIN:MAX",
    )
    nproc_per_node: int | str = _setting(
        1,
        kinds.workers,
        "Workers on this node. gpu, xpu and cpu start one per device or CPU; auto prefers accelerators to CPUs.",
        also=("PET_NPROC_PER_NODE",),
        metavar="N|auto|gpu|cpu",
    )
    slots: int = _setting(
        0, kinds.whole(0), "Slots of a step (global batch = slots x micro-batch); 0: the number in the script holds."
    )
    seed: int = _setting(
        -1,
        kinds.whole(-1),
        "Seed Python, NumPy and torch identically in every process before the script starts. With -1, nothing is "
        "seeded, except under --ring, which selects a seed for each run.",
    )
    spares: int = _setting(
        0,
        kinds.whole(0),
        "Ring mode only: extra workers that hold the current state and replace failed workers. In restart mode, nodes "
        "beyond the maximum of --nnodes wait as spares.",
    )
    ring: bool = _setting(
        False,
        kinds.yes_or_no,
        "Start in ring mode, and replace the Trainer classes of transformers and Lightning with the ring Trainers.",
    )
    tf_config: bool = _setting(
        False, kinds.yes_or_no, "Set TF_CONFIG in every rank, for TensorFlow's MultiWorkerMirroredStrategy."
    )
    max_restarts: int = _setting(
        100,
        kinds.whole(0),
        "Maximum number of restarts in the whole job. If this is not set, restart mode also stops when the same "
        "failure repeats.",
        also=("PET_MAX_RESTARTS",),
    )
    stuck_after: float = _setting(
        0.0,
        kinds.number(0),
        "Treat a worker as failed when the others have waited this long for it. With 0, ring mode uses 120 seconds "
        "and restart mode has no limit.",
    )
    hang_alert_after: float = _setting(
        30.0,
        kinds.number(0, above=True),
        "Restart mode only: raise an alert that names a rank when the other ranks have waited this long for it.",
    )
    verify_weights: bool = _setting(
        True, kinds.yes_or_no, "Compare the weights of all workers in every step, before it is committed."
    )
    numerics: str = _setting(
        "strict",
        kinds.one_of("strict", "relaxed"),
        "strict: a worker whose arithmetic differs is refused; relaxed: it is let in, the run is not exact, "
        "and weights are not compared.",
        metavar="strict|relaxed",
    )
    transport: str = _setting(
        "tcp",
        kinds.one_of("tcp", "nccl", gloo="use tcp, which does the same 1.5 to 11 times as fast"),
        "How gradients travel: tcp, over the ring's own links; nccl, from GPU to GPU. The bits are the same.",
        metavar="tcp|nccl",
    )
    allow_chaos: bool = _setting(
        False, kinds.yes_or_no, "Workers obey `reknit chaos`, which spoils what they hold.", also=("REKNIT_CHAOS",)
    )
    gossip: str = _setting(
        "train",
        kinds.one_of("train", "fast", "off"),
        "Nodes watch each other over UDP: train, a silent one is known after 1.5 s; fast, after 0.8 s; off.",
        metavar="train|fast|off",
    )
    foresee: str = _setting(
        "suggest",
        kinds.one_of("observe", "suggest", "act"),
        "What follows when a worker or node is about to fail: observe, an alert; suggest, it names the remedy; act, "
        "that is done before it fails.",
        metavar="observe|suggest|act",
    )
    autoscale: str = _setting(
        "",
        kinds.goal_text,
        "What the number of workers follows: efficiency=0.8, deadline=6h or cost. It is suggested; with `act,` before "
        "it, done.",
        metavar="GOAL",
    )
    last_call: float = _setting(3.0, kinds.number(0), "Seconds to wait for more workers once the minimum is there.")


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSettings:
    """This node only."""

    node: str = _setting(
        "", kinds.name("the node's name", MAX_NODE), "Name of this node; by default the host's name.", metavar="NAME"
    )
    host: str = _setting(
        "",
        kinds.text,
        "Address of this node that the others can reach; by default the one on the route to the broker.",
        also=("PET_LOCAL_ADDR",),
        flags="--host --local-addr",
        metavar="ADDR",
    )
    threads: int = _setting(
        0,
        kinds.whole(0),
        "Ring mode only: intra-op threads per worker. 0 uses OMP_NUM_THREADS, or 1 if that is unset. Results are "
        "bitwise reproducible only with the same thread count.",
    )
    labels: str = _setting(
        "",
        kinds.labels_text,
        "What this node says of itself, KEY=VALUE; the ring goes through one region, zone and rack before the next, "
        "and speed=0.5 is half as fast as a node without it.",
        flags="--label",
        metavar="KEY=VALUE",
    )
    discover: str = _setting(
        "",
        kinds.source_text,
        "Where the list of the hosts that take part is: script:PATH, which prints it, or file:PATH.",
        metavar="script:…|file:…",
    )
    discover_every: float = _setting(
        2.0, kinds.number(0, above=True), "Seconds between two readings of the hosts that take part."
    )
    log_size: int = _setting(
        100,
        kinds.whole(0),
        "MiB of a worker's log after which it is begun anew; the one before stays, as `.1`. 0: it grows for ever.",
        metavar="MIB",
    )
    memory: int = _setting(
        0,
        kinds.whole(0),
        "MiB that this node's workers may take together, for what is foreseen; 0: what the machine has, or its cgroup.",
        metavar="MIB",
        hidden=True,
    )
    preload: bool = _setting(
        True,
        kinds.yes_or_no,
        "Restart ranks from a process that has the script's third-party imports loaded. With --no-preload, every "
        "restart imports them again.",
    )
    lanes: bool = _setting(
        True,
        kinds.yes_or_no,
        "Neighbouring workers on one host hand gradients over through shared memory, not the loopback.",
    )
    encrypt_links: bool = _setting(
        True,
        kinds.yes_or_no,
        "In a secured cluster, encrypt what workers send each other; off only where the network is trusted.",
    )
    trust_network: bool = _setting(
        False,
        kinds.yes_or_no,
        "In a secured cluster, allow torch's own unauthenticated connections: restart mode across hosts, and "
        "--transport nccl. reknit's connections stay authenticated and encrypted.",
    )
    overlap: bool = _setting(
        False,
        kinds.yes_or_no,
        "In ring mode, start reducing gradients during the backward pass. Helps CPU training on slow networks.",
    )
    data_dir: str = _setting(
        "",
        kinds.text,
        "Folder on a disk of this node for the files that `reknit.open` has read; by default inside the home.",
        metavar="DIR",
    )
    data_size: int = _setting(
        0, kinds.whole(0), "GiB that they may take; 0: all but a tenth of the disk.", metavar="GIB"
    )
    data_copies: int = _setting(
        2, kinds.whole(1), "Nodes that keep each of them: a lost node's files are read from another one."
    )
    upload_limit: float = _setting(
        0.0,
        kinds.number(0),
        "MiB a second that this node sends to an object store for checkpoints, on average; 0: all that the line takes.",
        metavar="MIB",
    )
    grace: float = _setting(
        30.0,
        kinds.number(0),
        "Seconds that workers have to exit after a stop signal before they are killed.",
        also=("PET_SHUTDOWN_TIMEOUT", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"),
        flags="--grace --shutdown-timeout",
    )
    health_port: int = _setting(
        0, kinds.port, "Port at which this node answers probes, /livez and /readyz; 0: none.", metavar="PORT"
    )
    preempt_url: str = _setting(
        "",
        kinds.text,
        "Who says that this machine is taken back soon: aws, gcp, azure or an address; the node then leaves politely.",
        metavar="URL",
    )
    preempt_file: str = _setting(
        "", kinds.text, "The same by a file: once it is there, the node leaves politely.", metavar="PATH"
    )


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointSettings:
    """Checkpoints: where, how often, how many."""

    checkpoint_dir: str = _setting(
        "",
        kinds.folder,
        "Folder of the checkpoints, the same on all nodes, or an address such as s3://bucket/runs; by default inside "
        "the job's folder of the home.",
        metavar="DIR",
    )
    checkpoint_every_steps: int = _setting(0, kinds.whole(0), "Take a checkpoint every so many steps; 0: not by steps.")
    checkpoint_every_seconds: float = _setting(
        0.0, kinds.number(0), "Take a checkpoint every so many seconds; 0: not by time."
    )
    checkpoint_overhead: float = _setting(
        0.0,
        kinds.share,
        "Take checkpoints as often as costs this part of the training's time, such as 1%; 0: not by cost.",
        metavar="SHARE",
    )
    keep: int = _setting(3, kinds.whole(1), "Newest checkpoints that are kept.")
    keep_best: str = _setting(
        "",
        kinds.goal_of_metric,
        "Keep the best one too, by a metric of ring.evaluate: each state that it is measured of is saved. Of a loss "
        "less is better; of others say it, as in max:accuracy.",
        metavar="METRIC",
    )
    resume: str = _setting(
        "auto",
        kinds.run_to_resume,
        "Where a new run starts. auto: with --job, the same command resumes the job's unfinished run. latest: resume "
        "from the job's latest checkpoint, even if the command has changed or the run has completed. never: start at "
        "step 0. A run ID from `reknit checkpoints ls`: resume from the latest checkpoint of that run.",
        metavar="auto|latest|never|RUN",
    )
    init_from: str = _setting(
        "",
        kinds.text,
        "Begin a new run with the weights of a file, the same on all nodes: .safetensors, .pt, a folder of Hugging "
        "Face's or DCP's, a checkpoint's or another job's.",
        metavar="PATH",
    )


@dataclasses.dataclass(frozen=True, slots=True)
class ControlSettings:
    """Where the control plane is."""

    home: str = _setting(
        "", kinds.text, "Folder for what the jobs leave on this machine; ~/.local/state/reknit by default."
    )
    nats: str = _setting(
        "",
        kinds.text,
        "Broker to use: nats://user:password@host:port, host:port, the path of a job's endpoint.json or of a key. "
        "Several of one cluster with commas between them. By default that of `reknit up`, else one of the job's own.",
        metavar="URL",
    )
    nats_replicas: int = _setting(
        0, kinds.whole(0), "On how many brokers of a cluster each event is stored; 0: on 3 if it has as many."
    )
    standby: bool = _setting(
        False, kinds.yes_or_no, "A second membership service decides too: nothing waits when one of them is gone."
    )
    port: int = _setting(0, kinds.port, "Port of a broker that is started here; 0: a free one.", metavar="PORT")
    secret_file: str = _setting(
        "",
        kinds.text,
        "File that holds the job's secret, which must be the same on all nodes. Default: derived from REKNIT_SECRET, "
        "or generated in the job's directory.",
        metavar="FILE",
    )


def _unused(flag: str, *variables: str) -> Any:
    """A torchrun flag that is accepted for compatibility."""
    return _setting("", kinds.text, f"Has no effect. torchrun's {flag} is accepted.", also=variables, hidden=True)


@dataclasses.dataclass(frozen=True, slots=True)
class TorchrunSettings:
    """The flags of torchrun that have no counterpart in the other groups. See docs/torchrun-flags.md."""

    module: bool = _setting(
        False, kinds.yes_or_no, "Run SCRIPT as a module, like python -m.", also=("PET_MODULE",), flags="--module -m"
    )
    no_python: bool = _setting(
        False,
        kinds.yes_or_no,
        "Execute SCRIPT directly, without the Python interpreter.",
        also=("PET_NO_PYTHON",),
        flags="--no-python",
    )
    run_path: bool = _setting(
        False,
        kinds.yes_or_no,
        "Run SCRIPT as a Python file, even with --no-python or --module.",
        also=("PET_RUN_PATH",),
        flags="--run-path",
        hidden=True,
    )
    standalone: bool = _setting(
        False,
        kinds.yes_or_no,
        "Start a broker for this job, even if `reknit up` is running. Overrides --rdzv-backend, --rdzv-endpoint and "
        "--rdzv-id.",
        also=("PET_STANDALONE",),
        flags="--standalone",
    )
    rdzv_endpoint: str = _setting(
        "",
        kinds.text,
        "Address at which the nodes meet. The node at HOST starts the broker on PORT (default 29400). Set the same "
        "REKNIT_SECRET on all nodes.",
        also=("PET_RDZV_ENDPOINT",),
        metavar="HOST:PORT",
    )
    rdzv_id: str = _setting(
        "",
        kinds.text,
        "ID of the job, the same on all nodes. Ranks receive it as TORCHELASTIC_RUN_ID.",
        also=("PET_RDZV_ID",),
        metavar="ID",
    )
    rdzv_backend: str = _setting(
        "static",
        kinds.text,
        "With static, --node-rank orders the nodes. With any other value, reknit orders them.",
        also=("PET_RDZV_BACKEND",),
        hidden=True,
    )
    rdzv_conf: str = _setting(
        "",
        kinds.matching(r"(\s*[^=,\s][^=,]*=\s*[^,\s][^,]*(,|$))*", "a list of KEY=VALUE, separated by commas"),
        "Rendezvous options as KEY=VALUE: join_timeout, timeout, last_call_timeout and is_host.",
        also=("PET_RDZV_CONF",),
        hidden=True,
    )
    node_rank: int = _setting(
        -1,
        kinds.whole(-1),
        "Static rendezvous: the rank of this node. Node 0 starts the broker. -1 lets reknit order the nodes.",
        also=("PET_NODE_RANK",),
    )
    master_addr: str = _setting(
        "127.0.0.1", kinds.text, "Static rendezvous: the address of node 0.", also=("PET_MASTER_ADDR",), metavar="HOST"
    )
    master_port: int = _setting(
        29500,
        kinds.port,
        "Static rendezvous: the port of the broker on node 0. In a single-node job, the MASTER_PORT of the ranks, "
        "which is a free port unless this is set.",
        also=("PET_MASTER_PORT",),
        metavar="PORT",
    )
    role: str = _setting(
        "default", kinds.text, "The value of ROLE_NAME, and the prefix of --tee.", also=("PET_ROLE",), hidden=True
    )
    log_dir: str = _setting(
        "",
        kinds.text,
        "Base directory for the files of --redirects and --tee, and for error files.",
        also=("PET_LOG_DIR",),
        metavar="DIR",
    )
    redirects: str = _setting(
        "",
        kinds.streams,
        "Write output to log files instead of the console: 1 is stdout, 2 is stderr, 3 is both. 0:1,1:3 selects "
        "streams by local rank.",
        also=("PET_REDIRECTS",),
        flags="--redirects -r",
        metavar="STREAMS",
    )
    tee: str = _setting(
        "",
        kinds.streams,
        "Write output to log files and, with a prefix, to the console. Takes the same values as --redirects.",
        also=("PET_TEE",),
        flags="--tee -t",
        metavar="STREAMS",
    )
    local_ranks_filter: str = _setting(
        "",
        kinds.matching(r"(\d+(\s*,\s*\d+)*)?", "a list of local ranks such as 0,1"),
        "Show only the output of these local ranks on the console.",
        also=("PET_LOCAL_RANKS_FILTER",),
        metavar="RANKS",
    )
    duplicate_stdout_filters: str = _setting(
        "",
        kinds.text,
        "Copy the stdout lines of --tee that contain one of these comma-separated strings to a separate file.",
        also=("PET_DUPLICATE_STDOUT_FILTERS",),
        hidden=True,
    )
    duplicate_stderr_filters: str = _setting(
        "",
        kinds.text,
        "Copy the stderr lines of --tee that contain one of these comma-separated strings to a separate file.",
        also=("PET_DUPLICATE_STDERR_FILTERS",),
        hidden=True,
    )
    signals_to_handle: str = _setting(
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        kinds.signal_names,
        "Signals that are forwarded to the ranks and then stop this node. SIGTERM and SIGINT always do.",
        also=("PET_SIGNALS_TO_HANDLE",),
        metavar="SIGNALS",
    )
    virtual_local_rank: bool = _setting(
        False,
        kinds.yes_or_no,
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
    """All settings, by concern."""

    job: JobSettings
    node: NodeSettings
    checkpoint: CheckpointSettings
    control: ControlSettings
    torchrun: TorchrunSettings
    # setting name -> where it came from: `flag --slots`, `environment REKNIT_SLOTS`, `file …`, `default`.
    sources: Mapping[str, str]

    def given(self, name: str) -> bool:
        """Return True if a flag, the environment or a file sets this setting."""
        return self.sources[name] != "default"

    def items(self) -> Iterator[tuple[str, Any, str, str]]:
        """Yield (name, value, source, what it means) of every setting, by concern."""
        for concern in (self.job, self.node, self.checkpoint, self.control, self.torchrun):
            for field in dataclasses.fields(concern):
                value = getattr(concern, field.name)
                yield field.name, value, self.sources[field.name], field.metadata["doc"]


_CONCERNS = (JobSettings, NodeSettings, CheckpointSettings, ControlSettings, TorchrunSettings)
_FIELDS: dict[str, dataclasses.Field[Any]] = {f.name: f for concern in _CONCERNS for f in dataclasses.fields(concern)}
NAMES = tuple(_FIELDS)


def about(name: str) -> dataclasses.Field[Any]:
    """The field of a setting; its metadata are what `_setting` was told."""
    return _FIELDS[name]


def doc_of(name: str) -> str:
    """What a setting means, one sentence or two; the help text of its flag."""
    return str(_FIELDS[name].metadata["doc"])


def env_names(name: str) -> tuple[str, ...]:
    """Environment variables that set a setting; the first one that is set and not empty wins."""
    return (f"REKNIT_{name.upper()}", *_FIELDS[name].metadata["also"])


def flag_of(name: str) -> str:
    """The flag of a setting, as a person types it."""
    return str((*_FIELDS[name].metadata["flags"], "--" + name.replace("_", "-"))[0])


def usable_cores() -> int:
    """How many cores this process may use."""
    return len(os.sched_getaffinity(0))
