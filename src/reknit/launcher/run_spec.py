"""Turns the settings of `reknit run` into a description of the run, and into the agent's command.

`Settings.options` is passed on as a whole. A new setting needs code here only if its value must be
converted or combined with other settings.
"""

from __future__ import annotations

import dataclasses
import os
import secrets
import socket
import time
from pathlib import Path

from msgspec.structs import replace

from reknit._utils import memfd, output
from reknit._utils.errors import Unauthorized, UsageError
from reknit._utils.mounts import caches_files_across_opens
from reknit._utils.version import VERSION
from reknit.checkpoint.storage import CHECKPOINT_DIR_HINT, is_address, storage_path
from reknit.config import child_process_env
from reknit.config.child_process_env import (
    AGENT_GATE,
    AgentContext,
    Endpoint,
    RankOptions,
    fields_of,
    to_env,
)
from reknit.config.home import Home, JobDirectory, secret_check, shared_secret
from reknit.config.hosts import HOSTNAME, HostSource, parse_labels, source_of
from reknit.config.node_options import NodeOptions
from reknit.config.resolve import MEMORY_LIMIT, SECRET_ENV
from reknit.config.settings import NodeSettings, Settings
from reknit.config.torchrun_flags import TorchrunConfig
from reknit.deploy.broker_lookup import READ_ONLY_HOLDER, parse_endpoint, store_directory
from reknit.deploy.local_addresses import WILDCARDS, check_host, is_loopback, node_name, route_to
from reknit.deploy.process_supervisor import module
from reknit.deploy.rendezvous import RendezvousRole
from reknit.events import JobSubmitted
from reknit.events.options import RunOptions
from reknit.job.run.lifecycle import scheduler_run_id
from reknit.security.key_file import Key, key_path, read_key
from reknit.security.shared_secret import check_strength, derive

from .job_name import is_at_terminal, requeue_key
from .preflight import Script, count_workers
from .starting_point import create_request
from .storage_checks import (
    can_decide_races,
    check_checkpoint_dir,
    check_data_dir,
    default_checkpoint_fault,
    describe_volatility,
    is_temporary,
    lasting_default,
)

AGENT = "agent"


@dataclasses.dataclass
class LaunchSpec:
    """The validated configuration of one `reknit run` command."""

    job: str
    directory: JobDirectory
    settings: Settings
    script: Script
    spec: JobSubmitted  # The requested run. The node may join one with different settings.
    node: str  # The preferred name. Joining a run can assign a different one.
    identity: str  # The scheduler's ID of the run, if there is one.
    labels: dict[str, str]
    hosts: HostSource | None
    secret: str
    secured: bool  # Whether this node uses credentials from `reknit secure`.
    ranks: RankOptions
    rendezvous: RendezvousRole | None
    external_broker: Endpoint | None  # The broker of `--nats` or `reknit up`.
    auto_resume: bool  # Whether `job` identifies the training, so that its unfinished run resumes.
    may_be_late: bool = False  # Whether this node may have missed a run that has completed.
    rejoined_run: str = ""  # The run that has moved to another broker without this node.
    is_probe: bool = False  # See `probe`.

    @property
    def records_at_exit(self) -> bool:
        """Whether a later node may need the inputs of a script that does not use `State`."""
        return self.may_be_late or bool(self.auto_resume and self.identity)


def build_launch_spec(
    settings: Settings,
    flags: TorchrunConfig,
    script: Script,
    directory: JobDirectory,
    *,
    rendezvous: RendezvousRole | None = None,
    secret: str = "",
    resumes: bool = False,
    has_slurm_claim: bool = False,
    repetition: int = 0,
) -> LaunchSpec:
    """Validate a command, and create its job's directory. `secret` is from `take_secret`."""
    job, node, home = directory.name, settings.node, Home(directory.home)
    external_broker = None
    if not rendezvous:
        external_broker = _find_external_broker(settings, home, directory, has_secret=bool(secret))
    key = key_for(home, external_broker, job)
    if key:
        os.umask(0o077)  # Make checkpoints, cached data and logs private, also in child processes.
    directory.make()
    directory.register_launcher()

    if node.host:
        check_node_address(node.host)
    _check_combinations(settings, flags)
    if node.data_dir:
        check_data_dir(node.data_dir)
    host = node.host or (route_to(external_broker.url) if external_broker else "localhost")
    secret = job_secret(rendezvous.secret if rendezvous else secret, directory, key, host)
    spec = _describe_run(settings, flags, script, directory, secret)
    if key:
        check_torch_connections(node, spec)

    has_endpoint = bool(rendezvous and rendezvous.rendezvous)
    has_met_in_directory = bool(rendezvous) and not has_endpoint
    # A claim gives each repetition its own job. As with torchrun, a rendezvous starts a new run.
    spec = replace(
        spec,
        repetition=0 if has_slurm_claim else repetition,
        fails_over=bool(rendezvous and rendezvous.checkpoint_dir),
        # A separate control plane outlives the job's machines, and has the history itself.
        keeps_history=bool(settings.checkpoint.checkpoint_dir) and not external_broker,
        script_digest=script.digest() if has_met_in_directory else "",
    )
    identity = settings.job.run_id
    if not has_endpoint and not has_slurm_claim:
        identity = scheduler_run_id(identity, os.environ, at_terminal=is_at_terminal())
    return LaunchSpec(
        job,
        directory,
        settings,
        script,
        spec,
        node=node.node or (rendezvous.node if rendezvous else node_name()),
        identity=identity,
        labels={HOSTNAME: socket.gethostname(), **parse_labels(node.labels)},
        hosts=source_of(node.discover) if node.discover else None,
        secret=secret,
        secured=key is not None,
        ranks=replace(flags.ranks, allow_remote_ranks=not key or node.trust_network),
        rendezvous=rendezvous,
        external_broker=external_broker,
        auto_resume=resumes or bool(settings.job.job),
        may_be_late=has_met_in_directory,
    )


def failover_directory(settings: Settings) -> str:
    """Return the directory through which the control plane can move, or an empty string."""
    directory = settings.checkpoint.checkpoint_dir
    # Slurm requeues a job that has lost its first node.
    return str(storage_path(directory)) if directory and not settings.job.slurm else ""


def checked_failover_directory(settings: Settings, job: str, *, has_endpoint: bool) -> str:
    """Like `failover_directory`, but reject a directory in which two nodes could win one claim."""
    directory = failover_directory(settings)
    if not directory or settings.job.nnodes.maximum == 1:
        return directory
    if not is_address(directory) and caches_files_across_opens(Path(directory)):
        raise UsageError(
            f"{directory} is mounted with nocto, so a node would not see the others' leases, and "
            "two runs could write the job's checkpoints",
            hint="mount it without nocto, or set --checkpoint-dir to another directory or a bucket",
        )
    if can_decide_races(directory, job):
        return directory
    problem = f"{directory} supports neither hard links nor conditional writes"
    if has_endpoint:
        output.note(f"no other node can take over the control plane, because {problem}")
        return ""
    raise UsageError(
        f"the nodes cannot agree on which one runs the control plane, because {problem}",
        hint="pass a bucket's URL, such as s3://bucket/runs, instead of its mount point; or use "
        "another store or a shared file system; or add --rdzv-endpoint",
    )


def meets_in_directory(settings: Settings, home: Home, secret: str) -> bool:
    """Return whether a command without an endpoint finds its peers in the checkpoint directory."""
    job = settings.job
    has_peers = job.job and job.nnodes.maximum > 1 and not settings.torchrun.standalone
    if not (has_peers and secret and failover_directory(settings)):
        return False
    return not (settings.control.nats or home.secure.exists() or home.up.is_broker_locked)


def _find_external_broker(
    settings: Settings, home: Home, directory: JobDirectory, *, has_secret: bool
) -> Endpoint | None:
    """Return the broker of `--nats`, or else that of `reknit up` unless the job has its own."""
    standalone = settings.torchrun.standalone
    if nats := settings.control.nats:
        if standalone:
            raise _conflict("--standalone", "--nats")
        return parse_endpoint(nats, settings.control.nats_replicas)
    if directory.is_broker_locked and not directory.holder().startswith(READ_ONLY_HOLDER):
        return None  # Another launcher on this machine runs the job's broker.
    shared = home.up.endpoint() if home.up.is_broker_locked else None
    if shared and not standalone and store_directory(home, directory) != directory:
        return shared
    if settings.job.nnodes.maximum > 1 and is_loopback(settings.node.host or "127.0.0.1"):
        if has_secret and not standalone:
            _check_can_meet(settings)
        output.note(
            "the broker listens only on 127.0.0.1; to let other machines join, set "
            "REKNIT_SECRET, --job and --checkpoint-dir to the same values on all of them"
        )
    return None


def _check_can_meet(settings: Settings) -> None:
    """Refuse a node with a secret that would train alone, because no other machine can find it."""
    values = {"--job": settings.job.job, "--checkpoint-dir": settings.checkpoint.checkpoint_dir}
    missing = " and ".join(flag for flag, value in values.items() if not value)
    if missing and settings.job.nnodes.minimum == 1:
        raise UsageError(
            f"--nnodes {settings.job.nnodes} and the secret are meant for several machines, but "
            f"without {missing} no other machine can find this one, so each would train alone",
            hint=f"set {missing} to the same value on all nodes, or add --rdzv-endpoint; to use "
            "only this machine, add --standalone",
        )


def _check_combinations(settings: Settings, flags: TorchrunConfig) -> None:
    job, resume = settings.job, settings.checkpoint.resume
    resumes = resume not in ("auto", "never")
    rolls_back = settings.checkpoint.rollback_to is not None
    if (resumes or rolls_back) and not (flags.job or flags.rendezvous):
        flag = "--resume" if resumes else "--rollback-to"
        raise UsageError(
            f"{flag} needs a job name, because each unnamed run is a new job",
            hint="add --job NAME (`reknit status --all` lists the jobs on this machine)",
        )
    if rolls_back and resume == "never":
        raise _conflict("--rollback-to", "--resume never")
    if job.nnodes.counts and settings.mode == "ring":
        raise _conflict(
            f"--nnodes {job.nnodes}",
            "--ring, which trains on any number of nodes in a range",
            f"use --nnodes {job.nnodes.minimum}:{job.nnodes.maximum}; in ring mode, the global "
            "batch is the same at every size",
        )
    transport = settings.options.transport
    if settings.node.reduction_servers and transport == "nccl":
        raise _conflict("reduction servers", f"--transport {transport}", "use --transport tcp")
    if settings.options.attach and (flags.ranks.no_python or os.getenv("PYTHON_EXEC")):
        raise UsageError(
            "--attach cannot reach the Trainer of a program that --no-python or PYTHON_EXEC starts",
            hint="remove that setting, and pass the program's full path if it is a Python script, "
            "or its training module with -m; see docs/how-to/training-tools.md",
        )


def _conflict(first: str, second: str, hint: str = "remove one of the two flags") -> UsageError:
    return UsageError(f"{first} cannot be combined with {second}", hint=hint)


def _describe_run(
    settings: Settings, flags: TorchrunConfig, script: Script, directory: JobDirectory, secret: str
) -> JobSubmitted:
    job, saving, nodes = settings.job, settings.checkpoint, settings.job.nnodes
    resume = saving.resume
    resumes = resume not in ("auto", "never")
    checkpoint_dir = str(storage_path(saving.checkpoint_dir or str(directory.checkpoints)))
    fault = ""
    if saving.checkpoint_dir:
        check_checkpoint_dir(checkpoint_dir, directory.name)
    elif fault := default_checkpoint_fault(directory):
        if resumes:
            raise UsageError(fault, hint=CHECKPOINT_DIR_HINT)
        # A script without `State` saves nothing, but its run still needs a place for its records.
        checkpoint_dir = str(directory.records)
    elif not (settings.given("home") and is_temporary(directory.checkpoints)):
        # A user who puts the state directory into /tmp, as for a test, does not expect it to last.
        fault = describe_volatility(directory.checkpoints)
        # Only a named job looks for its checkpoints again, and other nodes may not share this one.
        can_move = settings.options.checkpoints and job.job and nodes.maximum == 1
        if fault and can_move and (lasting := lasting_default(job.job)):
            output.note(f"the state directory is temporary, so --checkpoint-dir is {lasting}")
            checkpoint_dir, fault = str(lasting), ""

    options = replace(settings.options, last_call=flags.last_call)
    return JobSubmitted(
        **fields_of(RunOptions, options),
        run=new_run_id(),
        version=VERSION,
        script=script.target,
        args=script.args,
        min_nodes=nodes.minimum,
        max_nodes=nodes.maximum,
        node_counts=nodes.counts,
        nproc_per_node=count_workers(job.nproc_per_node),
        secret_check=secret_check(secret, directory.name),
        checkpoint_dir=checkpoint_dir,
        checkpoint_fault=fault if options.checkpoints else "",
        checkpoint_keep=saving.keep,
        keep_every=saving.keep_every,
        mode=settings.mode,
        # An explicit `--max-restarts` replaces the rule that a persistent failure ends the run.
        stop_on_repeat=not settings.given("max_restarts"),
        known_to_resume=job.ring or (settings.given("max_restarts") and options.max_restarts > 0),
        # If the user has set a hang timeout, the run must not continue without enforcing it.
        require_hang_detection=options.stuck_after > 0 or settings.given("hang_alert_after"),
        join_timeout=flags.join_timeout,
        fresh=resume == "never",
        resume=resumes,
        explicit_resume=resumes,
        requeue_key=requeue_key(settings),
        resume_run=resume if resumes and resume != "latest" else "",
        history_request=create_request(saving.rollback_to, saving.skip_steps, resume=resume),
        chaos=job.allow_chaos,
        autoscale=job.autoscale,
        gossip=job.gossip if nodes.maximum > 1 else "off",
    )


def new_run_id() -> str:
    """Return a unique ID that sorts by the local time of submission."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"


def check_node_address(host: str) -> None:
    """Raise `UsageError` unless other machines can use `host` as this machine's address."""
    check_host(host)
    if host in WILDCARDS:
        raise UsageError(
            f"invalid --host {host}: other machines cannot connect to a wildcard address",
            hint="set --host to one of this machine's own addresses (`hostname -I` lists them)",
        )


def check_torch_connections(node: NodeSettings, spec: JobSubmitted) -> None:
    """Raise `UsageError` if a secured run would use PyTorch's unauthenticated connections."""
    if spec.transport == "nccl":
        feature = f"--transport {spec.transport}"
    elif spec.mode == "restart" and spec.max_nodes > 1:
        feature = "restart mode on several nodes"
    else:
        return
    if not node.trust_network:
        raise UsageError(
            f"this cluster is secured, but {feature} uses torch's own connections, which are not "
            "authenticated",
            hint="if you trust the network and all users of these machines, add --trust-network "
            "on every node",
        )


def take_secret(settings: Settings) -> str:
    """Return the user's shared secret, if any, and hide `REKNIT_SECRET` from child processes."""
    os.environ.pop("REKNIT_SECRET", None)
    return shared_secret(settings.control.secret, settings.control.secret_file)


def job_secret(shared: str, directory: JobDirectory, key: Key | None, host: str) -> str:
    """Return the job's secret for a node that listens on `host`. This may store a new secret.

    Workers must not receive `shared`, the result of `take_secret`, because other jobs may use it.
    """
    if shared and not key and not is_loopback(host):
        check_strength(shared)
    # A job created before `secure init` keeps its secret.
    if key and not shared and not (directory.path / "secret").exists():
        return key.for_job(key.secret, directory.name)
    return derive(shared or directory.secret(), directory.name, "job")


def key_for(home: Home, endpoint: Endpoint | None, job: str) -> Key | None:
    """Return the validated credentials for running `job`, or None in an unsecured cluster.

    `endpoint` is the external broker, or None if a launcher of the job starts the broker.
    """
    local_key = str(key_path(home.secure)) if home.secure.exists() else None
    path = local_key if endpoint is None else endpoint.key
    if not path:
        if local_key:
            raise Unauthorized(
                "this machine is secured, but --nats names a broker without credentials, so the "
                "run would not be",
                hint="pass a credentials file from `reknit secure node NAME` to --nats; to use an "
                "unsecured broker on purpose, set REKNIT_HOME to another state directory",
            )
        return None

    key = read_key(path)
    if key.role == "reader":
        hint = "create credentials that can train with `reknit secure node NAME`"
        raise Unauthorized(f"the credentials {key.name!r} are read-only", hint=hint)
    if warning := key.check(job):
        output.warn(warning)
    return key


def count_node_workers(spec: JobSubmitted, nproc: int) -> int:
    """Return the number of workers of a node, which includes the spares in a single-node job."""
    return nproc + spec.spares if spec.max_nodes == 1 else nproc


def agent_context(
    launch: LaunchSpec, run: JobSubmitted, node: str, endpoint: Endpoint, host: str
) -> AgentContext:
    """Return the agent's configuration for the run that this node has joined."""
    directory, settings, script = launch.directory, launch.settings, launch.script
    mebibytes = os.getenv(MEMORY_LIMIT, "").strip() or "0"
    if not mebibytes.isdecimal():
        raise UsageError(f"invalid {MEMORY_LIMIT}={mebibytes}: expected a whole number of MiB")
    # The script can read whatever the agent receives, and only services need the system account.
    endpoint = replace(endpoint, system_user="", system_password="")
    # The settings of the run take precedence over those of this node's command.
    options = fields_of(NodeOptions, settings.options) | fields_of(RunOptions, run)
    return AgentContext(
        **options,
        endpoint=endpoint.acting_as("agent", launch.job, node),
        job=launch.job,
        run=run.run,
        mode=run.mode,
        min_nodes=run.min_nodes,
        max_nodes=run.max_nodes,
        nproc_per_node=run.nproc_per_node,
        join_timeout=run.join_timeout,
        chaos=run.chaos,
        gossip=run.gossip,
        checkpoint_dir=run.checkpoint_dir,
        checkpoint_fault=run.checkpoint_fault,
        has_stored_history=run.has_stored_history,
        checkpoint_keep=run.checkpoint_keep,
        resume=run.resume,
        explicit_resume=run.explicit_resume,
        follows_early_end=run.follows_early_end,
        is_named=launch.auto_resume,
        may_be_late=launch.records_at_exit,
        is_probe=launch.is_probe,
        resume_run=run.resume_run,
        first_run=run.first_run,
        explicit_run=run.explicit_run,
        node=node,
        secret=launch.secret,
        host=host,
        trust_network=settings.node.trust_network,
        data_dir=str(Path(settings.node.data_dir or directory.home / "data").absolute()),
        nproc=count_node_workers(run, launch.spec.nproc_per_node),
        script=script.typed,
        args=script.args,
        module=bool(script.module),
        identity=launch.identity,
        labels=launch.labels,
        log_dir=str(directory.logs),
        memory_bytes=int(mebibytes) << 20,
        ranks=launch.ranks,
    )


class AgentCommand:
    """An agent that imports its modules while the run opens, and waits for its configuration.

    The configuration stays in a file in memory, where a restarted agent finds it too.
    """

    def __init__(self, directory: JobDirectory) -> None:
        self._console = tuple(map(os.dup, range(3)))  # The CLI guarantees that these are open.
        self._file = memfd.create("agent-context")
        gate, self._gate = os.pipe()
        env = {
            child_process_env.AGENT: f"@/proc/self/fd/{self._file}",
            AGENT_GATE: str(gate),
            "REKNIT_TRACE_DIR": str(directory.traces),
        }
        program = module(AGENT, "reknit.worker.agent", env)
        descriptors = (*self._console, self._file, gate)
        self.program = dataclasses.replace(program, pass_fds=descriptors, unset=SECRET_ENV)

    def release(self, context: AgentContext, printed_tracebacks: str) -> None:
        """Let the agent join the run."""
        ranks = replace(context.ranks, console=self._console, printed_tracebacks=printed_tracebacks)
        memfd.write_all(self._file, to_env(replace(context, ranks=ranks)).encode(), 0)
        os.close(self._gate)
