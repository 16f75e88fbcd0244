"""Declares the settings: their types, defaults, modes and help texts.

`reknit.config.resolve` finds the values.

A setting has one name everywhere: `slots` in the code, the flag `--slots` of `reknit run`, the
variable `REKNIT_SLOTS`, and `slots = 8` in `reknit.toml`. Settings that torchrun also has are read
from its `PET_*` variables too.

To add a setting:

1. Choose the struct by the processes that read the value:

   - `RunOptions` in `events/options.py`, if the value is the same on all nodes. Services read it
     from `JobSubmitted`, and agents and workers from their `RunContext`.
   - `NodeOptions` in `config/node_options.py`, if the value can differ between nodes. Agents and
     workers read it from their `RunContext`, and services do not receive it.
   - A group in this module, if only the command or the launcher reads the value.

   The event and the context inherit the first two, so no code has to pass the value on. The
   launcher reads both as `settings.options`.
2. Add one field with the type, the help text and the default:

       warmup_steps: Annotated[int, Setting("Number of steps before ...", modes=RING)] = 0

   Omit `modes` if both modes read the setting. With `modes=RING` or `modes=RESTART`, the other mode
   rejects the flag, ignores the variable and the TOML key with a warning, and has the default. A
   default in `RunOptions` also applies to the stored runs of earlier releases, so it must describe
   what those runs did.
3. Run `python tools/reference.py`. The flag, the variable, the TOML key, the help and the row in
   `reknit config show` need no further code.

A value that the launcher derives from settings, such as `min_nodes` from `nnodes`, is an ordinary
field of `JobSubmitted` or `RunContext`, which `launcher/run_spec.py` fills.

`reknit.config.value_types` has the types. Annotations are not postponed here, so that a mistake in
a declaration fails at import.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, Self, get_args

import msgspec
from msgspec.structs import fields, replace

from reknit.config.home import Home
from reknit.events import Mode
from reknit.events.options import RESTART, RING, OptionalIndex, RunOptions, Setting

from .node_options import NodeOptions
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
    OptionalStep,
    Port,
    PositiveInt,
    ProcessCount,
    RunToResume,
    ScalingGoal,
    SignalNames,
    Steps,
    Streams,
    Verbatim,
    WorkerCount,
)

MASK = "********"


class _Group(msgspec.Struct, frozen=True):
    __repr__ = object.__repr__  # The values would reveal secrets.


def _exported(doc: str, *, secret: bool = False) -> Setting:
    """Declare a setting that has no flag, and that child processes receive as a variable."""
    return Setting(doc, flags=None, secret=secret, exported=True)


def _ignored_flag(flag: str, env: str = "") -> Setting:
    """Declare a torchrun flag that is accepted for compatibility but has no effect."""
    return Setting(f"Accepted for compatibility with torchrun's {flag}. Has no effect.", env=env)


class JobSettings(_Group, frozen=True):
    """Settings of the whole job, which must be the same on every node, except `nproc_per_node`."""

    job: Annotated[
        JobName,
        Setting(
            "Name of the job. Default: derived from the Slurm job and the command, or else from "
            "--rdzv-id or the script.",
            flags="--job -j",
            metavar="NAME",
        ),
    ] = ""
    slurm: Annotated[
        bool,
        Setting(
            "Take the nodes and the rendezvous from Slurm, and save and requeue the job before its "
            "time limit, at a preemption, and to replace a lost or bad node."
        ),
    ] = False
    run_id: Annotated[
        str,
        Setting(
            "Scheduler-assigned ID of this run, the same on all nodes and across restarts. A node "
            "that starts after the run has finished exits without training, and --resume applies "
            "once for each ID. Default: the Slurm job and step ID.",
            metavar="ID",
        ),
    ] = ""
    nnodes: Annotated[
        NodeRange,
        Setting(
            "Number of nodes, or a range MIN:MAX for an elastic job. Restart mode also accepts "
            "MIN:MAX:STEP and a list such as 1,2,4, and keeps further nodes as spares.",
            env="PET_NNODES",
            metavar="MIN:MAX",
        ),
    ] = ONE_NODE
    nproc_per_node: Annotated[
        WorkerCount,
        Setting(
            "Number of workers on this node. `gpu`, `xpu` or `cpu` starts one worker per device of "
            "that type; `auto` uses accelerators if there are any, and CPUs otherwise.",
            env="PET_NPROC_PER_NODE",
            metavar="N|auto|gpu|cpu",
        ),
    ] = 1
    ring: Annotated[
        bool,
        Setting(
            "Run in ring mode, in which training continues without a restart when a worker fails. "
            "Scripts that call `reknit.join()` or `reknit.lease()` need this flag."
        ),
    ] = False
    tf_config: Annotated[
        bool,
        Setting(
            "Set TF_CONFIG in every rank, for TensorFlow's MultiWorkerMirroredStrategy.",
            modes=RESTART,
        ),
    ] = False
    allow_chaos: Annotated[
        bool, Setting("Allow `reknit debug chaos` to inject faults into the workers.", modes=RING)
    ] = False
    gossip: Annotated[
        Literal["train", "off"],
        Setting(
            "The gossip protocol that detects node failures over UDP. `train` detects an "
            "unresponsive node after 1.5 s, and `off` disables gossip. In restart mode, gossip "
            "only raises alerts.",
            metavar="train|off",
        ),
    ] = "train"
    autoscale: Annotated[
        ScalingGoal,
        Setting(
            "Goal for autoscaling the number of workers, such as `efficiency=0.8`. By default, "
            "reknit only suggests a number. Add the prefix `act,` to scale automatically. In "
            "restart mode, this needs reknit.State, and adds or removes whole nodes.",
            metavar="GOAL",
        ),
    ] = ""


class NodeSettings(_Group, frozen=True):
    """Settings that apply only to this node."""

    node: Annotated[
        NodeName, Setting("Name of this node. Default: the hostname.", metavar="NAME")
    ] = ""
    host: Annotated[
        str,
        Setting(
            "Address at which other nodes can reach this node. Default: the local address on the "
            "route to the broker.",
            env="PET_LOCAL_ADDR",
            flags="--host --local-addr",
            metavar="ADDR",
        ),
    ] = ""
    labels: Annotated[
        Labels,
        Setting(
            "Add a label to this node; can be repeated. Workers with the same `region`, `zone` or "
            "`rack` label become neighbors in the all-reduce ring. `speed=0.5` declares that the "
            "node is half as fast as a node without that label (ring mode only).",
            value_modes={"speed": RING},
            flags="--label",
            metavar="KEY=VALUE",
        ),
    ] = ""
    discover: Annotated[
        DiscoverySource,
        Setting(
            "Source of the list of participating hosts: script:PATH runs a script that prints the "
            "list, and file:PATH reads a file.",
            metavar="script:…|file:…",
        ),
    ] = ""
    trust_network: Annotated[
        bool,
        Setting(
            "In a secured cluster, allow features that use PyTorch's unauthenticated connections: "
            "restart mode across hosts, and --transport nccl. In any cluster, let --transport auto "
            "use NCCL across hosts. reknit's own connections stay authenticated and encrypted."
        ),
    ] = False
    reduction_servers: Annotated[
        ProcessCount,
        Setting(
            "Number of reduction servers to start on this node, for example to try them out. "
            "Servers are faster than the ring only on separate machines, where `reknit service "
            "reduction` starts them. A job uses its servers while they number more than half of "
            "its nodes.",
            modes=RING,
        ),
    ] = 0
    data_dir: Annotated[
        LocalPath,
        Setting(
            "Local directory in which `reknit.open` caches files, under `reknit-data-UID`. "
            "Default: a subdirectory of the state directory.",
            metavar="DIR",
        ),
    ] = ""
    accelerate_config: Annotated[
        LocalPath,
        Setting(
            "Configuration file of `accelerate launch` to apply, including mixed precision, FSDP "
            "and DeepSpeed. `default` selects Accelerate's default file, and `none` hides the "
            "notice that this file is ignored.",
            modes=RESTART,
            metavar="FILE|default|none",
        ),
    ] = ""
    preempt_url: Annotated[
        str,
        Setting(
            "Metadata service to poll for preemption notices: aws, gcp, azure or a URL. After a "
            "notice, this node leaves the job gracefully. With gcp or azure, --grace defaults to "
            "25.",
            metavar="URL",
        ),
    ] = ""
    preempt_file: Annotated[
        LocalPath,
        Setting(
            "File that signals preemption. When the file appears, this node leaves the job "
            "gracefully.",
            metavar="PATH",
        ),
    ] = ""


class CheckpointSettings(_Group, frozen=True):
    """Settings for the location, frequency and retention of checkpoints."""

    checkpoint_dir: Annotated[
        Directory,
        Setting(
            "Directory for checkpoints, shared by all nodes, or an object store URL such as "
            "s3://bucket/runs. Default: a subdirectory of the job's state directory.",
            metavar="DIR",
        ),
    ] = ""
    keep: Annotated[
        PositiveInt,
        Setting("Number of recent checkpoints to keep. A resumed run inherits this value."),
    ] = 3
    keep_every: Annotated[
        Duration,
        Setting(
            "Also keep the first checkpoint of each interval of this length, such as 6h or 1d, for "
            "rollbacks. The unit is required. 0 keeps no such checkpoints. A resumed run inherits "
            "this value.",
            metavar="DURATION",
        ),
    ] = 0.0
    resume: Annotated[
        RunToResume,
        Setting(
            "Checkpoint to resume from. `auto`: if --job is set or Slurm requeues the job, the "
            "same command resumes its unfinished run. `latest`: resume from the job's latest "
            "checkpoint, even if the arguments or their files have changed, or the run has "
            "completed. `never`: start at step 0. A run ID from `reknit checkpoints ls`: resume "
            "from the latest checkpoint of that run.",
            metavar="auto|latest|never|RUN",
        ),
    ] = "auto"
    rollback_to: Annotated[
        OptionalStep,
        Setting(
            "Resume the job's stopped, failed or completed run from the checkpoint of this step, "
            "and abandon all later ones. A second rollback to the same step also needs --resume "
            "RUN, so a requeue does not roll back again.",
            modes=RESTART,
            metavar="STEP",
        ),
    ] = None
    skip_steps: Annotated[
        Steps,
        Setting(
            "Steps that state.loop() or an attached Trainer skips, such as 121 or 121,200-250. "
            "Steps count from 1, and ranges are inclusive. The steps are recorded with the run, so "
            "later resumes skip them too. `none` clears the recorded steps.",
            modes=RESTART,
            metavar="STEPS",
        ),
    ] = ""


class ControlSettings(_Group, frozen=True):
    """Settings for finding or starting the control plane: the NATS broker and the services."""

    home: Annotated[
        LocalPath,
        Setting(
            "State directory for the jobs on this machine. Default: ~/.local/state/reknit.",
            flags=None,
        ),
    ] = ""
    nats: Annotated[
        str,
        Setting(
            "NATS broker to use: nats://user:password@host:port, host:port, a job's endpoint.json, "
            "or a credentials file. Separate the brokers of a cluster with commas. Default: the "
            "broker of `reknit up` if it is running, otherwise the job's own broker.",
            metavar="URL",
        ),
    ] = ""
    nats_replicas: Annotated[
        int,
        Setting(
            "Number of brokers in a NATS cluster that store each event. 0 uses 3 if the cluster "
            "has at least 3 brokers."
        ),
    ] = 0
    port: Annotated[
        Port,
        Setting(
            "Port of the broker, if this command starts one. 0 selects a free port.", metavar="PORT"
        ),
    ] = 0
    secret_file: Annotated[
        LocalPath,
        Setting(
            "File that holds the value of REKNIT_SECRET. Without either, a secret is generated in "
            "the job's directory.",
            metavar="FILE",
        ),
    ] = ""
    secret: Annotated[
        str,
        Setting(
            "Secret from which the nodes derive each job's passwords and TLS keys. Generate it "
            "with `openssl rand -hex 32`, and use it on all nodes. --secret-file takes precedence.",
            flags=None,
            secret=True,
        ),
    ] = ""
    nats_system_password: Annotated[
        Verbatim,
        _exported(
            "Password of the NATS user `system` on the broker given by --nats. reknit uses this "
            "account to be notified when a client disconnects.",
            secret=True,
        ),
    ] = ""


class MonitorSettings(_Group, frozen=True):
    """Settings of the monitor service. They apply to the command that starts the service."""

    alert_webhook: Annotated[HttpUrl, _exported("URL to which alerts are posted.", secret=True)] = (
        ""
    )
    alert_format: Annotated[
        Literal["auto", "json", "slack"],
        _exported(
            "Payload format of the alert webhook: json or slack. `auto` infers it from the URL."
        ),
    ] = "auto"
    alert_command: Annotated[
        str,
        _exported(
            "Shell command to run for alerts. It receives the headline as $1, the text as $2, and "
            "JSON on stdin.",
            secret=True,
        ),
    ] = ""
    alert_severity: Annotated[
        Literal["info", "warning", "critical"],
        _exported(
            "Minimum severity of the alerts that are sent to the alert webhook or command: info, "
            "warning or critical."
        ),
    ] = "info"
    provider: Annotated[
        str,
        _exported(
            "Backend that starts and stops nodes for --autoscale: local, slurm:SCRIPT, "
            "kubernetes:job/NAME, kubernetes:statefulset/NAME or command:PATH."
        ),
    ] = ""
    provider_jobs: Annotated[
        Names,
        _exported(
            "In a secured cluster, the names of the jobs for which the autoscaler may start nodes."
        ),
    ] = ""
    monitor_host: Annotated[
        str,
        _exported(
            "Address on which the dashboard and the metrics are served. Default: the loopback "
            "address."
        ),
    ] = ""
    monitor_allowed_hosts: Annotated[
        str,
        _exported(
            "Comma-separated host names, without ports, under which browsers open the dashboard, "
            "such as that of a proxy. IP addresses, localhost and this machine's hostname are "
            "always allowed."
        ),
    ] = ""
    monitor_port: Annotated[
        Port, _exported("Port of the dashboard and the metrics. 0 selects a free port.")
    ] = 0
    monitor_token_file: Annotated[
        LocalPath,
        _exported(
            "File in which `reknit service monitor` stores the dashboard's access token. Default: "
            "monitor.token in the state directory."
        ),
    ] = ""


class LogSettings(_Group, frozen=True):
    """Settings for the logs of reknit's own processes."""

    log_level: Annotated[
        LogLevel, _exported("Lowest level that reknit logs: debug, info, warning or error.")
    ] = "info"
    log_format: Annotated[
        LogFormat, _exported("Format of reknit's logs: text, or json for one object per line.")
    ] = "text"


class TorchrunSettings(_Group, frozen=True):
    """The flags of torchrun that have no counterpart in the other groups.

    See docs/reference/torchrun-flags.md.
    """

    module: Annotated[
        bool,
        Setting("Run SCRIPT as a module, like python -m.", env="PET_MODULE", flags="--module -m"),
    ] = False
    no_python: Annotated[
        bool,
        Setting(
            "Execute SCRIPT directly, without the Python interpreter.",
            modes=RESTART,
            env="PET_NO_PYTHON",
            flags="--no-python",
        ),
    ] = False
    run_path: Annotated[
        bool,
        Setting(
            "Run SCRIPT as a Python file, even with --no-python or --module.",
            env="PET_RUN_PATH",
            flags="--run-path",
        ),
    ] = False
    standalone: Annotated[
        bool,
        Setting(
            "Start a broker for this job, even if `reknit up` is running. Overrides "
            "--rdzv-backend, --rdzv-endpoint and --rdzv-id.",
            env="PET_STANDALONE",
            flags="--standalone",
        ),
    ] = False
    rdzv_endpoint: Annotated[
        str,
        Setting(
            "Rendezvous address of the job. The node at HOST starts the broker on PORT (default "
            "29400). Set the same REKNIT_SECRET on all nodes.",
            env="PET_RDZV_ENDPOINT",
            metavar="HOST:PORT",
        ),
    ] = ""
    rdzv_id: Annotated[
        str,
        Setting(
            "ID of the job, the same on all nodes. Ranks receive it as TORCHELASTIC_RUN_ID.",
            env="PET_RDZV_ID",
            metavar="ID",
        ),
    ] = ""
    rdzv_backend: Annotated[
        str,
        Setting(
            "Rendezvous backend, as in torchrun. With `static`, --node-rank determines the order "
            "of the nodes. With any other value, reknit assigns the node ranks.",
            env="PET_RDZV_BACKEND",
        ),
    ] = "static"
    rdzv_conf: Annotated[
        KeyValues,
        Setting(
            "Rendezvous options as KEY=VALUE: join_timeout, timeout, last_call_timeout and "
            "is_host. join_timeout limits the wait for the broker and for missing nodes; its "
            "default is 600 seconds, and 0 means no limit.",
            env="PET_RDZV_CONF",
        ),
    ] = ""
    node_rank: Annotated[
        OptionalIndex,
        Setting(
            "Rank of this node in a static rendezvous. Node 0 starts the broker. With -1, reknit "
            "assigns the node ranks.",
            env="PET_NODE_RANK",
        ),
    ] = -1
    master_addr: Annotated[
        str,
        Setting("Address of node 0 in a static rendezvous.", env="PET_MASTER_ADDR", metavar="HOST"),
    ] = "127.0.0.1"
    master_port: Annotated[
        Port,
        Setting(
            "Port of the broker on node 0 in a static rendezvous. In a single-node job in restart "
            "mode, this sets MASTER_PORT, which is otherwise a free port.",
            env="PET_MASTER_PORT",
            metavar="PORT",
        ),
    ] = 29500
    role: Annotated[
        str,
        Setting(
            "Role name of the workers, as in torchrun. Sets ROLE_NAME and the line prefix of "
            "--tee.",
            modes=RESTART,
            env="PET_ROLE",
        ),
    ] = "default"
    log_dir: Annotated[
        LocalPath,
        Setting(
            "Base directory for the log files that --redirects and --tee write, and for error "
            "files.",
            modes=RESTART,
            env="PET_LOG_DIR",
            metavar="DIR",
        ),
    ] = ""
    redirects: Annotated[
        Streams,
        Setting(
            "Redirect output to log files instead of the console: 1 for stdout, 2 for stderr, or 3 "
            "for both. To set a value per local rank, use a list such as 0:1,1:3.",
            modes=RESTART,
            env="PET_REDIRECTS",
            flags="--redirects -r",
            metavar="STREAMS",
        ),
    ] = ""
    tee: Annotated[
        Streams,
        Setting(
            "Write output to log files and, with a prefix, to the console. Takes the same values "
            "as --redirects.",
            modes=RESTART,
            env="PET_TEE",
            flags="--tee -t",
            metavar="STREAMS",
        ),
    ] = ""
    local_ranks_filter: Annotated[
        LocalRanks,
        Setting(
            "Show only the output of these local ranks on the console.",
            modes=RESTART,
            env="PET_LOCAL_RANKS_FILTER",
            metavar="RANKS",
        ),
    ] = ""
    duplicate_stdout_filters: Annotated[
        Verbatim,
        Setting(
            "Copy the stdout lines of --tee that contain one of these comma-separated strings to a "
            "separate file.",
            modes=RESTART,
            env="PET_DUPLICATE_STDOUT_FILTERS",
        ),
    ] = ""
    duplicate_stderr_filters: Annotated[
        Verbatim,
        Setting(
            "Copy the stderr lines of --tee that contain one of these comma-separated strings to a "
            "separate file.",
            modes=RESTART,
            env="PET_DUPLICATE_STDERR_FILTERS",
        ),
    ] = ""
    signals_to_handle: Annotated[
        SignalNames,
        Setting(
            "Signals that are forwarded to the ranks and stop this node. SIGTERM and SIGINT are "
            "always included. SIGHUP applies only to restart mode.",
            value_modes={"SIGHUP": RESTART},
            env="PET_SIGNALS_TO_HANDLE",
            metavar="SIGNALS",
        ),
    ] = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
    virtual_local_rank: Annotated[
        bool,
        Setting(
            "Set LOCAL_RANK to 0 in every rank, and select the rank's GPU with "
            "CUDA_VISIBLE_DEVICES.",
            modes=RESTART,
            env="PET_VIRTUAL_LOCAL_RANK",
            flags="--virtual-local-rank",
        ),
    ] = False
    numa_binding: Annotated[
        Literal["off", "node", "socket", "exclusive", "core-complex"],
        Setting(
            "Bind each rank to CPUs near its GPU, as in torchrun. The modes are node, socket, "
            "exclusive and core-complex.",
            modes=RESTART,
            metavar="MODE",
        ),
    ] = "off"
    monitor_interval: Annotated[
        str, _ignored_flag("--monitor-interval", "PET_MONITOR_INTERVAL")
    ] = ""
    start_method: Annotated[str, _ignored_flag("--start-method", "PET_START_METHOD")] = ""
    event_log_handler: Annotated[
        str, _ignored_flag("--event-log-handler", "PET_EVENT_LOG_HANDLER")
    ] = ""
    logs_specs: Annotated[str, _ignored_flag("--logs-specs")] = ""


class Settings(_Group, frozen=True):
    """The values of all settings, by group."""

    job: JobSettings
    node: NodeSettings
    checkpoint: CheckpointSettings
    control: ControlSettings
    monitor: MonitorSettings
    log: LogSettings
    torchrun: TorchrunSettings
    options: NodeOptions
    # Maps each setting's name to its source: `flag --slots`, `environment REKNIT_SLOTS`, `file …`
    # or `default`.
    sources: Mapping[str, str]

    @property
    def mode(self) -> Mode:
        """The mode in which `reknit run` runs the job."""
        return "ring" if self.job.ring else "restart"

    @property
    def home(self) -> Home:
        """The state directory."""
        return Home.at(self.control.home)

    def given(self, name: str) -> bool:
        """Return whether a flag, an environment variable or a config file has set `name`."""
        return self.sources[name] != "default"

    def is_from_flag(self, name: str) -> bool:
        """Return whether the value of the setting `name` comes from the command line."""
        return self.sources[name].startswith("flag ")

    def with_value(self, name: str, value: Any, source: str) -> Self:
        """Return a copy in which the setting `name` has another value and source."""
        attribute = SETTINGS[name].group
        group = replace(getattr(self, attribute), **{name: value})
        return replace(self, sources={**self.sources, name: source}, **{attribute: group})

    def value_of(self, name: str) -> Any:
        """Return the value of the setting `name`. Secrets are not masked."""
        return getattr(getattr(self, SETTINGS[name].group), name)

    def exported(self) -> dict[str, str]:
        """Return the environment variables through which child processes receive settings."""
        return {
            env_names(name)[0]: str(self.value_of(name))
            for name, setting in SETTINGS.items()
            if setting.exported and self.given(name)
        }


GROUPS: dict[str, Any] = {
    field.name: field.type for field in fields(Settings) if field.name != "sources"
}
"""Maps each attribute of `Settings`, such as `job` or `node`, to its struct."""


def _declared_settings() -> Iterator[tuple[str, Setting]]:
    for group, struct in GROUPS.items():
        for field in fields(struct):
            base, *rules, setting = get_args(field.type)
            section = group
            if struct is NodeOptions:
                section = "job" if field.name in RunOptions.__struct_fields__ else "node"
            yield (
                field.name,
                setting._replace(
                    metavar=setting.metavar
                    or {int: "N", float: "SECONDS"}.get(type(field.default), "TEXT"),
                    parsed_as=setting.parsed_as or (Annotated[base, *rules] if rules else base),
                    section=setting.section or section,
                    group=group,
                    default=field.default,
                ),
            )


SETTINGS = dict(sorted(_declared_settings(), key=lambda item: list(GROUPS).index(item[1].section)))
"""Maps each name to its complete declaration, in the order of the sections."""


def masked(name: str, value: Any) -> Any:
    """Return a setting's value with passwords and other secrets masked."""
    if name == "nats" and isinstance(value, str):
        # A comma can be part of a password, unless a scheme follows it.
        addresses = re.split(r",(?=\s*\w+://)", value)
        return ",".join(
            re.sub(r"\A(\s*\w+://)?.+@", rf"\1{MASK}@", address) for address in addresses
        )
    if value and SETTINGS[name].secret:
        return MASK
    return value


def get_help_text(name: str) -> str:
    """Return the help text of a setting."""
    return SETTINGS[name].doc


def env_names(name: str) -> tuple[str, ...]:
    """Return the environment variables of a setting, in order of precedence.

    Blank variables count as unset.
    """
    return (f"REKNIT_{name.upper()}", *SETTINGS[name].env.split())


def flag_of(name: str) -> str:
    """Return the primary command-line flag of a setting, such as `--nproc-per-node`."""
    if flags := SETTINGS[name].flags:
        return flags.split()[0]
    return "--" + name.replace("_", "-")
