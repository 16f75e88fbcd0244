"""Turns the settings of `reknit run` into a validated description of the run.

Settings are copied by name. `build_launch_spec` copies the job-wide settings into the
`JobSubmitted` event, and `agent_program` copies that event and this node's settings into the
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
from pathlib import Path

import msgspec

from reknit._utils import output
from reknit._utils.errors import Unauthorized, UsageError
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.storage import is_address
from reknit.config import child_process_env, labels, scaling_goal
from reknit.config.child_process_env import AgentContext, Endpoint, RankOptions
from reknit.config.home import Home, JobDirectory, read_secret, secret_check, write_private
from reknit.config.host_discovery import HostSource, source_of
from reknit.config.resolve import MEMORY_LIMIT, SECRET_ENV
from reknit.config.settings import NodeSettings, Settings
from reknit.config.torchrun_flags import TorchrunConfig
from reknit.deploy import broker_lookup, process_supervisor
from reknit.deploy.local_addresses import WILDCARDS, check_host, is_loopback, node_name
from reknit.deploy.rendezvous import RendezvousRole, derive
from reknit.events import JobSubmitted
from reknit.job.run.lifecycle import scheduler_run_id
from reknit.security.key_file import Key, key_path, read_key

from .history_options import create_request
from .preflight import check_checkpoint_dir, check_data_dir, count_workers
from .user_script import Script

AGENT = "agent"
_MAX_ENV_BYTES = 100_000
"""Size in bytes above which the agent's context is passed in a file.

Linux limits a variable to 128 KiB.
"""
_CONVERTED_SETTINGS = (
    "autoscale",
    "checkpoint_dir",
    "gossip",
    "init_from",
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


@dataclasses.dataclass(frozen=True, slots=True)
class ControlPlaneLocation:
    """The location of the job's control plane, determined before any process is started.

    An external broker has only `endpoint`. An embedded broker has `directory`, `host` and `port`.
    A rendezvous has `rendezvous_role`, and also `directory` on a node that may start the broker.

    Attributes:
        endpoint: The broker of `--nats` or `reknit up`.
        directory: The directory whose broker is used or started.
        host: The listen address, if this launcher starts the broker. The default is loopback.
        port: The listen port; 0 selects one automatically.
        rendezvous_role: This node's role in the rendezvous of torchrun's flags.
    """

    endpoint: Endpoint | None = None
    directory: JobDirectory | None = None
    host: str = ""
    port: int = 0
    rendezvous_role: RendezvousRole | None = None


def new_run_id() -> str:
    """Return a unique ID that sorts by the local time of submission."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def take_secret(settings: Settings) -> str:
    """Return the user's shared secret, if any, and hide `REKNIT_SECRET` from child processes."""
    os.environ.pop("REKNIT_SECRET", None)
    control = settings.control
    if control.secret_file:
        return read_secret(Path(control.secret_file))
    return control.secret.strip()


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
    checkpointing = settings.checkpoint
    has_name = bool(flags.job or rendezvous_role)
    if node.host:
        check_node_address(node.host)
    _check_resume(settings, has_name=has_name)
    weights = _locate_weights(checkpointing.init_from, directory)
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

    checkpoint_dir = str(storage_path(checkpointing.checkpoint_dir or str(directory.checkpoints)))
    check_checkpoint_dir(checkpoint_dir, job)
    if node.data_dir:
        check_data_dir(node.data_dir)
    spec = _build_submission(
        settings,
        flags,
        script,
        secret_hash=secret_check(secret, job),
        checkpoint_dir=checkpoint_dir,
        weights=weights,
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
        auto_resume=bool(settings.job.job),
    )


def _build_submission(
    settings: Settings,
    flags: TorchrunConfig,
    script: Script,
    *,
    secret_hash: str,
    checkpoint_dir: str,
    weights: str,
) -> JobSubmitted:
    """Return the event that describes the run if this command starts a new one."""
    job_settings = settings.job
    checkpointing = settings.checkpoint
    resumes = _requests_resume(settings)
    names_run = resumes and checkpointing.resume != "latest"
    resume_run = checkpointing.resume if names_run else ""
    gossip = job_settings.gossip if job_settings.nnodes.maximum > 1 else "off"

    spec = JobSubmitted(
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
        checkpoint_keep=checkpointing.keep,
        mode=settings.mode,
        stop_on_repeat=not settings.given("max_restarts"),
        require_hang_detection=job_settings.stuck_after > 0 or settings.given("hang_alert_after"),
        last_call=flags.last_call,
        join_timeout=flags.join_timeout,
        fresh=checkpointing.resume == "never",
        init_from=weights,
        resume=resumes,
        resume_run=resume_run,
        history_request=create_request(
            checkpointing.rollback_to, checkpointing.skip_steps, resume=checkpointing.resume
        ),
        chaos=job_settings.allow_chaos,
        autoscale=_autoscale(job_settings.autoscale),
        gossip=gossip,
    )
    if settings.node.reduction_servers and not job_settings.ring:
        # `State` uses servers only on request. The request is part of the run, so that the ranks of
        # all nodes agree.
        spec = msgspec.structs.replace(spec, reduction="servers")
    return spec


def _requests_resume(settings: Settings) -> bool:
    return settings.checkpoint.resume not in ("auto", "never")


def _check_resume(settings: Settings, *, has_name: bool) -> None:
    if not _requests_resume(settings):
        return
    if not has_name:
        raise UsageError(
            "--resume needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )
    if settings.checkpoint.init_from:
        raise UsageError(
            f"--init-from cannot be combined with --resume {settings.checkpoint.resume}, which "
            "also loads weights",
            hint="remove one of the two flags",
        )


def _locate_weights(weights: str, directory: JobDirectory) -> str:
    """Validate the value of `--init-from`, and make a local path absolute."""
    if not weights:
        return weights
    if not is_address(weights):
        # Unlike `Path.absolute`, this removes `..`.
        weights = os.path.abspath(Path(weights).expanduser())  # noqa: PTH100
    if not directory.run_file.exists():  # A job that resumes no longer needs the file.
        weight_files(weights)
    return weights


def check_node_address(host: str) -> None:
    """Raise `UsageError` unless other machines can use `host` as this machine's address."""
    check_host(host)
    if host in WILDCARDS:
        raise UsageError(
            f"invalid --host {host}: other machines cannot connect to a wildcard address",
            hint="set --host to one of this machine's own addresses (`hostname -I` lists them)",
        )


def key_for(home: Home, location: ControlPlaneLocation, job: str) -> Key | None:
    """Return the validated credentials for running `job`, or None in an unsecured cluster."""
    local_key = str(key_path(home.secure)) if home.secure.exists() else None
    path = local_key if location.endpoint is None else location.endpoint.key
    if not path:
        if local_key:
            output.warn("this run is not secured, because --nats is not a credentials file")
        return None

    key = read_key(path)
    if key.role == "reader":
        hint = "create credentials that can train with `reknit secure node NAME`"
        raise Unauthorized(f"the credentials {key.name!r} are read-only", hint=hint)
    if warning := key.check(job):
        output.warn(warning)
    return key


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
    local_servers = settings.node.reduction_servers
    uses_servers = job.reduction == "servers" or local_servers > 0
    if uses_servers and job.transport != "tcp":
        raise UsageError(
            f"reduction servers cannot be combined with --transport {job.transport}",
            hint="use --transport tcp",
        )
    if job.reduction == "ring" and local_servers:
        raise UsageError(
            "--reduction ring does not use --reduction-servers", hint="remove one of the two flags"
        )


def job_secret(settings: Settings, secret: str, directory: JobDirectory, key: Key | None) -> str:
    """Return the secret of a job.

    `secret` is the result of `take_secret`, which is empty if the user gave none.
    """
    if secret:
        if settings.control.secret_file:
            return secret
        # Workers receive the job's secret, so it must differ from REKNIT_SECRET, which other jobs
        # may use.
        return derive(secret, directory.name, "job")
    # A job created before `secure init` keeps its secret.
    if key is None or (directory.path / "secret").exists():
        return directory.secret()
    return key.for_job(key.secret, directory.name)


def _autoscale(text: str) -> str:
    """Normalize an autoscaling goal, and make a relative deadline such as 6h absolute."""
    goal = scaling_goal.parse(text)
    if goal:
        goal = goal.with_absolute_deadline(time.time())
    return scaling_goal.text_of(goal)


def locate_control_plane(
    settings: Settings, home: Home, directory: JobDirectory, rendezvous_role: RendezvousRole | None
) -> ControlPlaneLocation:
    """Determine which NATS broker a job uses.

    In order of precedence, this is the broker of a rendezvous, the broker given by `--nats`, the
    job's existing broker, the broker of `reknit up`, or a new broker.
    """
    standalone = settings.torchrun.standalone
    if rendezvous_role is not None:
        store = directory if rendezvous_role.may_host else None
        return ControlPlaneLocation(directory=store, rendezvous_role=rendezvous_role)

    if settings.control.nats:
        if standalone:
            raise UsageError(
                "--standalone cannot be combined with --nats", hint="remove one of the two flags"
            )
        endpoint = broker_lookup.parse_endpoint(
            settings.control.nats, settings.control.nats_replicas
        )
        return ControlPlaneLocation(endpoint)

    embedded = ControlPlaneLocation(
        directory=directory, host=settings.node.host, port=settings.control.port
    )
    if directory.is_broker_locked and not directory.holder().startswith(
        broker_lookup.READ_ONLY_HOLDER
    ):
        return embedded  # Another launcher on this machine already runs the job's broker.
    shared = home.up.endpoint() if home.up.is_broker_locked else None
    if standalone or shared is None or broker_lookup.store_directory(home, directory) == directory:
        _warn_of_loopback(settings)
        return embedded
    return ControlPlaneLocation(shared)


def _warn_of_loopback(settings: Settings) -> None:
    host = settings.node.host or "127.0.0.1"
    if settings.job.nnodes.maximum > 1 and is_loopback(host):
        output.note(
            "the broker listens only on 127.0.0.1; to let other machines join, add --host with "
            "this machine's address"
        )


def count_node_workers(spec: JobSubmitted, nproc: int) -> int:
    """Return the number of workers that a node starts.

    In a single-node ring job, this includes the spares.
    """
    if spec.max_nodes == 1:
        return nproc + spec.spares
    return nproc


def agent_program(
    launch: LaunchSpec,
    joined_run: JobSubmitted,
    *,
    node: str,
    endpoint: Endpoint,
    host: str,
    directory: JobDirectory,
) -> process_supervisor.Program:
    """Return the command and environment of this node's agent, which supervises the workers.

    `joined_run` supplies the settings of the job, and may differ from the run that this node has
    requested. This duplicates the console's descriptors, and writes the agent's configuration to a
    file if it is too large for the environment.
    """
    requested_run = launch.spec
    node_settings = launch.node_settings
    console = _duplicate_console()
    data_dir = Path(node_settings.data_dir or directory.home / "data")
    # Only the services use the broker's system account, and the script can read whatever the agent
    # receives.
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    converted = ("node", "host", "data_dir", "mode", "script", "args", "labels")
    context = AgentContext(
        **child_process_env.matching_fields(
            AgentContext, joined_run, node_settings, without=converted
        ),
        endpoint=endpoint.acting_as("agent", launch.job, node),
        job=launch.job,
        mode=joined_run.mode,
        node=node,
        secret=launch.secret,
        host=host,
        data_dir=str(data_dir.expanduser().absolute()),
        nproc=count_node_workers(joined_run, requested_run.nproc_per_node),
        script=launch.script,
        args=requested_run.args,
        module=launch.module,
        identity=launch.identity,
        labels=launch.labels,
        log_dir=str(directory.logs),
        log_bytes=node_settings.log_size << 20,
        memory_bytes=int(os.environ.get(MEMORY_LIMIT, "0")) << 20,
        ranks=msgspec.structs.replace(launch.ranks, console=console),
    )

    text = child_process_env.to_env(context)
    if len(text) > _MAX_ENV_BYTES:
        file = directory.path / f"agent-{node}.json"
        write_private(file, text.encode())
        text = f"@{file}"
    env = {child_process_env.AGENT: text, "REKNIT_TRACE_DIR": str(directory.traces)}
    program = process_supervisor.module(AGENT, "reknit.worker.agent", env)
    return dataclasses.replace(program, pass_fds=console, unset=SECRET_ENV)


def _duplicate_console() -> tuple[int, ...]:
    """Duplicate stdin, stdout and stderr, which `reknit.cli.main` guarantees to be open."""
    return tuple(os.dup(fd) for fd in range(3))
