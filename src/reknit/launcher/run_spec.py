"""Turns the settings of `reknit run` into a validated description of the run.

Settings are copied by name. `build_launch_spec` copies the job-wide settings into the
`JobSubmitted` event, and `agent_command` copies that event and this node's settings into the
`AgentContext`. A new setting needs code here only if its value must be converted or combined with
other settings.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
import socket
import sys
import time

import msgspec

from reknit._utils.errors import UsageError
from reknit.checkpoint.storage import CHECKPOINT_DIR_HINT, storage_path
from reknit.config import child_process_env, labels
from reknit.config.child_process_env import RankOptions
from reknit.config.home import JobDirectory, secret_check
from reknit.config.host_discovery import HostSource, source_of
from reknit.config.settings import NodeSettings, Settings
from reknit.config.torchrun_flags import TorchrunConfig
from reknit.deploy.local_addresses import WILDCARDS, check_host, node_name
from reknit.deploy.rendezvous import RendezvousRole, derive
from reknit.events import JobSubmitted
from reknit.job.run.lifecycle import scheduler_run_id
from reknit.security.key_file import Key

from .credentials import job_secret
from .history_options import create_request
from .preflight import count_workers
from .storage_checks import check_checkpoint_dir, check_data_dir, default_checkpoint_fault
from .user_script import Script

_CONVERTED_SETTINGS = (
    "checkpoint_dir",
    "gossip",
    "last_call",
    "nproc_per_node",
    "resume",
)
"""The settings whose values must be converted before they are stored in the `JobSubmitted`
event.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class LaunchSpec:
    """The validated configuration of one `reknit run` command.

    Attributes:
        job: The name of the job.
        spec: The event that describes the run if this command starts a new one.
        node_settings: The settings that apply only to this node.
        node: The preferred name of this node. Joining a run can assign a different one.
        identity: The scheduler's ID of the run; empty if there is none.
        labels: This node's labels.
        hosts: The source of the host list from `--discover`, if any.
        secret: The job's secret, which all of its nodes share.
        module: Whether `script` is a module name.
        script: The script as the user typed it.
        ranks: The options for starting and stopping the ranks.
        rendezvous: Whether the nodes meet through torchrun's rendezvous flags.
        auto_resume: Whether `job` identifies the training, so that its unfinished run is resumed.
        secured: Whether this node uses a credentials file from `reknit secure`.
    """

    job: str
    spec: JobSubmitted
    node_settings: NodeSettings
    node: str
    identity: str
    labels: dict[str, str]
    hosts: HostSource | None
    secret: str
    module: bool
    script: str
    ranks: RankOptions
    rendezvous: bool
    auto_resume: bool = False
    secured: bool = False


def new_run_id() -> str:
    """Return a unique ID that sorts by the local time of submission."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def build_launch_spec(
    settings: Settings,
    flags: TorchrunConfig,
    script: Script,
    directory: JobDirectory,
    *,
    secret: str,
    key: Key | None,
    rendezvous_role: RendezvousRole | None,
) -> LaunchSpec:
    """Build and validate the configuration of a `reknit run` command from its settings and script.

    The job's directory must exist. If ``secret`` is empty, a default secret is used.
    """
    job = directory.name
    node = settings.node
    has_name = bool(flags.job or rendezvous_role)
    if node.host:
        check_node_address(node.host)
    _check_resume(settings, has_name=has_name)
    _check_node_counts(settings)
    _check_reduction(settings)
    _check_rollback(settings, has_name=has_name)

    if rendezvous_role is None:
        secret = job_secret(settings, secret, directory, key)
        default_node = node_name()
        at_terminal = sys.stdin is not None and sys.stdin.isatty()
        identity = scheduler_run_id(settings.job.run_id, os.environ, at_terminal=at_terminal)
    else:
        secret = derive(rendezvous_role.secret, job, "job")
        default_node = rendezvous_role.node
        # As with torchrun, a rendezvous command starts a new run even if it is repeated within one
        # Slurm step.
        identity = settings.job.run_id

    if node.data_dir:
        check_data_dir(node.data_dir)
    spec = _build_submission(
        settings, flags, script, directory, secret_hash=secret_check(secret, job)
    )
    if key is not None:
        check_torch_connections(node, spec)

    hosts = source_of(node.discover) if node.discover else None
    allow_remote_ranks = key is None or node.trust_network
    return LaunchSpec(
        job=job,
        spec=spec,
        node_settings=node,
        node=node.node or default_node,
        identity=identity,
        labels={labels.HOSTNAME: socket.gethostname(), **labels.parse(node.labels)},
        hosts=hosts,
        secret=secret,
        secured=key is not None,
        module=bool(script.module),
        script=script.typed,
        ranks=msgspec.structs.replace(flags.ranks, allow_remote_ranks=allow_remote_ranks),
        rendezvous=rendezvous_role is not None,
        # Only `--job` counts here, whereas `flags.job` may also be derived from `--rdzv-id`.
        auto_resume=bool(settings.job.job),
    )


def _build_submission(
    settings: Settings,
    flags: TorchrunConfig,
    script: Script,
    directory: JobDirectory,
    *,
    secret_hash: str,
) -> JobSubmitted:
    """Return the event that describes the run if this command starts a new one."""
    job_settings = settings.job
    checkpointing = settings.checkpoint
    if job_settings.attach and (flags.ranks.no_python or os.environ.get("PYTHON_EXEC")):
        raise UsageError(
            "--attach cannot reach the Trainer of a program that --no-python or PYTHON_EXEC starts",
            hint="run the program's training module with -m; see docs/how-to/training-tools.md",
        )
    checkpoint_dir, checkpoint_fault = _locate_checkpoints(settings, directory)
    resumes = _requests_resume(settings)
    names_run = resumes and checkpointing.resume != "latest"
    resume_run = checkpointing.resume if names_run else ""
    gossip = job_settings.gossip if job_settings.nnodes.maximum > 1 else "off"
    requests_restarts = settings.given("max_restarts") and job_settings.max_restarts > 0

    return JobSubmitted(
        **child_process_env.matching_fields(
            JobSubmitted, job_settings, checkpointing, without=_CONVERTED_SETTINGS
        ),
        run=new_run_id(),
        script=script.target,
        args=script.args,
        min_nodes=job_settings.nnodes.minimum,
        max_nodes=job_settings.nnodes.maximum,
        node_counts=job_settings.nnodes.counts,
        nproc_per_node=count_workers(job_settings.nproc_per_node),
        secret_check=secret_hash,
        checkpoint_dir=checkpoint_dir,
        checkpoint_fault=checkpoint_fault,
        checkpoint_keep=checkpointing.keep,
        mode=settings.mode,
        # An explicit `--max-restarts` replaces the rule that a persistent failure ends the run.
        stop_on_repeat=not settings.given("max_restarts"),
        known_to_resume=job_settings.ring or requests_restarts,
        # If the user has set a hang timeout, the run must not continue without enforcing it.
        require_hang_detection=job_settings.stuck_after > 0 or settings.given("hang_alert_after"),
        last_call=flags.last_call,
        join_timeout=flags.join_timeout,
        fresh=checkpointing.resume == "never",
        resume=resumes,
        resume_run=resume_run,
        history_request=create_request(
            checkpointing.rollback_to, checkpointing.skip_steps, resume=checkpointing.resume
        ),
        chaos=job_settings.allow_chaos,
        gossip=gossip,
    )


def _requests_resume(settings: Settings) -> bool:
    return settings.checkpoint.resume not in ("auto", "never")


def _check_resume(settings: Settings, *, has_name: bool) -> None:
    if _requests_resume(settings) and not has_name:
        raise UsageError(
            "--resume needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )


def _locate_checkpoints(settings: Settings, directory: JobDirectory) -> tuple[str, str]:
    """Return the run's `checkpoint_dir` and `checkpoint_fault`.

    Raises:
        UsageError: If the location is unusable, and the command shows that the job needs it.
    """
    if settings.checkpoint.checkpoint_dir:
        location = str(storage_path(settings.checkpoint.checkpoint_dir))
        check_checkpoint_dir(location, directory.name)
        return location, ""
    fault = default_checkpoint_fault(directory)
    if not fault:
        return str(storage_path(str(directory.checkpoints))), ""
    if _requests_resume(settings):
        raise UsageError(fault, hint=CHECKPOINT_DIR_HINT)
    # A script without `State` saves nothing, but its run still needs a place for its records.
    return str(directory.records), fault


def check_node_address(host: str) -> None:
    """Raise `UsageError` unless other machines can use `host` as this machine's address."""
    check_host(host)
    if host in WILDCARDS:
        raise UsageError(
            f"invalid --host {host}: other machines cannot connect to a wildcard address",
            hint="set --host to one of this machine's own addresses (`hostname -I` lists them)",
        )


def check_torch_connections(node: NodeSettings, spec: JobSubmitted) -> None:
    """Raise `UsageError` if a secured run would use PyTorch's unauthenticated connections.

    `--trust-network` disables this check.
    """
    if node.trust_network:
        return
    if spec.transport != "tcp":
        feature = f"--transport {spec.transport}"
    elif spec.mode == "restart" and spec.max_nodes > 1:
        feature = "restart mode on several nodes"
    else:
        return
    raise UsageError(
        f"this cluster is secured, but {feature} uses torch's own connections, which are not "
        "authenticated",
        hint=(
            "if you trust the network and all users of these machines, add --trust-network on "
            "every node"
        ),
    )


def _check_node_counts(settings: Settings) -> None:
    nodes = settings.job.nnodes
    if nodes.counts and settings.mode == "ring":
        raise UsageError(
            f"--nnodes {nodes} cannot be combined with --ring, which trains on any number of "
            "nodes in a range",
            hint=(
                f"use --nnodes {nodes.minimum}:{nodes.maximum}; in ring mode, the global batch is "
                "the same at every size"
            ),
        )


def _check_rollback(settings: Settings, *, has_name: bool) -> None:
    if settings.checkpoint.rollback_to is None:
        return
    if not has_name:
        raise UsageError(
            "--rollback-to needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )
    if settings.checkpoint.resume == "never":
        raise UsageError(
            "--rollback-to cannot be combined with --resume never",
            hint="remove one of the two flags",
        )


def _check_reduction(settings: Settings) -> None:
    job = settings.job
    if settings.node.reduction_servers and job.transport != "tcp":
        raise UsageError(
            f"reduction servers cannot be combined with --transport {job.transport}",
            hint="use --transport tcp",
        )
