"""The settings of a node that its agent and workers read. See `reknit.config.settings`."""

from typing import Annotated

from reknit.events.options import RESTART, RING, PositiveFloat, RunOptions, Setting

from .value_types import Port, ThreadCount


class NodeOptions(RunOptions, frozen=True, kw_only=True):
    """The settings of the run, and those that can differ between its nodes."""

    threads: Annotated[
        int,
        Setting(
            "Intra-op threads per worker. 0 uses OMP_NUM_THREADS. If that is unset, ring mode uses "
            "1, and restart mode behaves like torchrun. Results are bitwise reproducible only with "
            "the same thread count.",
            parsed_as=ThreadCount,
        ),
    ] = 0
    preload: Annotated[
        bool,
        Setting(
            "Speed up restarts with a standby process for each worker, which has already imported "
            "the script's third-party packages. With --no-preload, the packages are imported again "
            "on every restart."
        ),
    ] = True
    preload_packages: Annotated[
        str,
        Setting(
            "Comma-separated packages or modules that standby processes import, instead of all "
            "that the script imports.",
            metavar="NAMES",
        ),
    ] = ""
    shared_memory: Annotated[
        bool,
        Setting(
            "Add the gradients in shared memory instead of over TCP if all workers are on one "
            "host.",
            modes=RING,
        ),
    ] = True
    encrypt_links: Annotated[
        bool,
        Setting(
            "Encrypt the gradients, snapshots and data that nodes send to each other. Disable this "
            "only on a trusted network, and on all nodes. The links stay authenticated."
        ),
    ] = True
    data_size: Annotated[
        int,
        Setting(
            "Maximum size of the local data cache in GiB. 0 uses all but 10% of the disk.",
            metavar="GIB",
        ),
    ] = 0
    snapshot_memory: Annotated[
        int,
        Setting(
            "Host memory in MiB that this node may use for snapshots, which need three times its "
            "share of the training state and of the replicas. If they need more, only checkpoints "
            "are saved. 0 uses 80% of the free memory.",
            metavar="MIB",
        ),
    ] = 0
    grace: Annotated[
        float,
        Setting(
            "Seconds that workers have to exit after a stop signal before they are killed. Workers "
            "that are stuck in a step lose up to 10 s of them once their snapshot is saved.",
            env="PET_SHUTDOWN_TIMEOUT TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
            flags="--grace --shutdown-timeout",
        ),
    ] = 30.0
    failure_grace: Annotated[
        float,
        Setting(
            "Seconds that the other ranks have to exit after a failure before they are killed, at "
            "most --grace. A rank that is blocked in a collective is killed without this wait. "
            "Raise it if your signal handler needs longer to save.",
            modes=RESTART,
        ),
    ] = 5.0
    device_check: Annotated[
        bool,
        Setting(
            "Check for a lost GPU after a failure and during a hang, and for an InfiniBand port "
            "that has gone down after a communication failure, so that the job can exclude this "
            "node.",
            modes=RESTART,
        ),
    ] = True
    health_check: Annotated[
        str,
        Setting(
            "Shell command that checks this node when it starts, and after it may have caused a "
            "failure or a NaN. If the command fails, the node is quarantined until the command "
            "succeeds, and a spare node takes over.",
            modes=RESTART,
            metavar="COMMAND",
        ),
    ] = ""
    health_check_timeout: Annotated[
        float,
        Setting(
            "Seconds after which the command of --health-check is killed and counts as failed.",
            modes=RESTART,
            parsed_as=PositiveFloat,
        ),
    ] = 120.0
    health_port: Annotated[
        int,
        Setting(
            "Port for this node's /livez and /readyz health probes. 0 disables the probes.",
            metavar="PORT",
            parsed_as=Port,
        ),
    ] = 0
