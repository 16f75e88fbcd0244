"""The providers, which start and stop nodes until a job has the requested number.

A request holds the total number of nodes, so repeating it is harmless. Each `provide` returns the
surplus nodes that the caller must drain, and raises `OSError` if its backend fails.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import shlex
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError

from reknit._utils import log
from reknit._utils.errors import ReknitError, UsageError
from reknit._utils.formatting import format_count
from reknit.bus.bus import Bus
from reknit.config.home import Home
from reknit.config.hosts import join
from reknit.config.resolve import NOT_FOR_NEW_NODES
from reknit.config.settings import MonitorSettings
from reknit.events import DrainRequested

from .autoscaler import ProviderRequest
from .external import MAX_ERROR_LENGTH, run_command, send_json

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_log = log.get("provider")


def create_provider(setting: str) -> Provider | None:
    """Return the provider that the `provider` setting describes, or raise `UsageError`."""
    kind, _, argument = setting.partition(":")
    match kind:
        case "":
            return None
        case "local" if not argument:
            return LocalProvider()
        case "kubernetes":
            return Kubernetes(argument)
        case "slurm":
            return Slurm(argument)
        case "command" if argument.strip():
            return Command(argument)
    raise UsageError(
        f"invalid provider setting (REKNIT_PROVIDER): {setting!r}",
        hint="use local, slurm:SCRIPT, kubernetes:job/NAME, kubernetes:statefulset/NAME or "
        "command:PATH",
    )


def may_provide(settings: MonitorSettings, job: str, *, secured: bool) -> bool:
    """Return whether nodes may be started for a job.

    A new node runs the script with the monitor's privileges, which a job's credentials lack.
    """
    return not secured or job in settings.provider_jobs.replace(",", " ").split()


async def scale_nodes(
    provider: Provider, request: ProviderRequest, bus: Bus, settings: MonitorSettings
) -> None:
    """Pass a request to the provider, drain the surplus nodes, and log the result."""
    job = request.job
    if not may_provide(settings, job, secured=bool(bus.endpoint.key)):
        message = "not scaling nodes: in a secured cluster, the job must be listed in provider_jobs"
        _log.warning(message, job=job)
        return
    fields = {"job": job, "nodes": request.nodes, "current_nodes": len(request.current_nodes)}
    try:
        surplus = await provider.provide(request)
        _log.info("requested nodes from the provider", **fields)
        reason = f"the job needs only {format_count(request.nodes, 'node')}"
        for node in surplus:
            await bus.publish(job, DrainRequested(target=node, reason=reason))
    except (OSError, ReknitError) as error:
        _log.warning("failed to scale nodes through the provider", **fields, reason=str(error))


def _run_arguments(request: ProviderRequest) -> list[str]:
    """Return the arguments of `reknit run` for a further node, except `--job` and `--node`."""
    spec = request.spec
    flags = ["--ring"] if spec.mode == "ring" else []
    flags += ["--nnodes", spec.nnodes, "--nproc-per-node", str(spec.nproc_per_node)]
    flags += ["--run-id", spec.run]  # Prevents a late node from starting a new run.
    if request.threads:
        flags += ["--threads", str(request.threads)]
    if spec.slots:
        flags += ["--slots", str(spec.slots)]
    if not spec.script.startswith("/"):  # A script has an absolute path, unlike a module.
        flags.append("-m")
    return [*flags, spec.script, *spec.args]


def _split(text: str, description: str, hint: str) -> list[str]:
    try:
        # As in a shell, an unknown home directory stays unexpanded, whereas pathlib would raise.
        return [os.path.expanduser(word) for word in shlex.split(text)]  # noqa: PTH111
    except ValueError as error:
        raise UsageError(f"invalid {description} {text!r}: {error}", hint=hint) from error


class Command:
    """The provider `command:COMMAND`."""

    def __init__(self, command: str) -> None:
        self._argv = _split(command, "provider command", "use shell syntax for quoting")

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Run `COMMAND JOB NODES`, which also removes the surplus nodes."""
        argv = (*self._argv, request.job, str(request.nodes))
        await run_command(argv, timeout=120.0, REKNIT_NODES_CURRENT=" ".join(request.current_nodes))
        return ()


class LocalProvider:
    """The provider `local`, which starts the nodes `local-1`, `local-2`, ... on this machine."""

    def __init__(self) -> None:
        self._started: list[subprocess.Popen[bytes]] = []

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Start nodes. Surplus ones are drained, because an earlier monitor may own them."""
        self._started = [process for process in self._started if process.poll() is None]
        own = [node for node in request.current_nodes if re.fullmatch(r"local-\d+", node)]
        missing = request.nodes - len(request.current_nodes)
        if missing < 0:
            own.sort(key=lambda node: int(node.removeprefix("local-")), reverse=True)
            return tuple(own[:-missing])
        names = (f"local-{number}" for number in itertools.count(1))
        for node in itertools.islice((name for name in names if name not in own), missing):
            self._started.append(await asyncio.to_thread(start_local_node, request, node))
        return ()


def local_command(request: ProviderRequest, node: str) -> list[str]:
    """Return the command line that starts a node on this machine."""
    flags = ["--job", request.job, "--node", node, *_run_arguments(request)]
    return [sys.executable, "-P", "-m", "reknit", "run", *flags]


def start_local_node(request: ProviderRequest, node: str) -> subprocess.Popen[bytes]:
    """Start a node that keeps running if the monitor exits."""
    directory = Home.at(os.environ.get("REKNIT_HOME", "")).job(request.job).logs
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / f"node-{node}.log").open("ab") as log_file:
        return subprocess.Popen(
            local_command(request, node),
            env={key: value for key, value in os.environ.items() if key not in NOT_FOR_NEW_NODES},
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,
        )


class Slurm:
    """The provider `slurm:[SBATCH OPTIONS] SCRIPT`, which submits one Slurm job per node.

    The queue is the only record of earlier requests, so pending jobs count as nodes.
    """

    def __init__(self, arguments: str) -> None:
        hint = (
            "use slurm:--partition=NAME /absolute/path/to/elastic.sbatch (the script is in "
            "infra/slurm)"
        )
        self._arguments = _split(arguments, "sbatch arguments", hint)
        if not self._arguments or not Path(self._arguments[-1]).is_file():
            raise UsageError(
                f"the sbatch arguments {arguments!r} must end with the path of an existing batch "
                "script",
                hint=hint,
            )

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Submit jobs, or cancel the pending ones and then drain the latest nodes."""
        states = "PENDING,CONFIGURING,RUNNING,SUSPENDED,REQUEUED"
        listed = await _slurm(
            "squeue", "--me", "-hr", f"--name={request.job}", "-t", states, "-S-i", "-o%A %i %Z"
        )
        # Each job's number, its ID for `scancel` and its directory, the latest job first.
        queue = [line.split(" ", 2) for line in listed.splitlines()]
        joined = {
            node.split("-")[1]: node for node in request.current_nodes if node.startswith("slurm-")
        }
        waiting = [job_id for number, job_id, _ in queue if number not in joined]
        training = [joined[number] for number, _, _ in queue if number in joined]
        outside_slurm = len(request.current_nodes) - len(joined)
        missing = request.nodes - len(queue) - outside_slurm

        # Relative paths in the script's arguments need the directory of the other nodes.
        chdir = [f"--chdir={directory}" for _, _, directory in queue[:1]]
        options = [f"--job-name={request.job}", *chdir, *self._arguments]
        for _ in range(missing):
            await _slurm("sbatch", *options, *_run_arguments(request))
        surplus = max(-missing, 0)
        if canceled := waiting[:surplus]:
            await _slurm("scancel", *canceled)
        return tuple(training[: surplus - len(canceled)])


async def _slurm(*argv: str) -> str:
    """Run a command without the variables of the Slurm job in which the monitor may run."""
    inherited = [name for name in os.environ if re.match(r"SQUEUE_|SLURM_(?!CONF)", name)]
    unset = (*inherited, *NOT_FOR_NEW_NODES, "REKNIT_HOST")
    return await run_command(argv, timeout=60.0, unset=unset)


class Kubernetes:
    """The providers `kubernetes:job/NAME` and `kubernetes:statefulset/NAME`, with a pod per node.

    NAME may start with `NAMESPACE/`. Outside a pod, it must do so, and `@` and the address of
    `kubectl proxy` must follow it.
    """

    def __init__(self, spec: str, account: Path = ACCOUNT) -> None:
        resource, _, server = spec.partition("@")
        parts = re.fullmatch(r"(job|statefulset)/(?:([^/]+)/)?([^/]+)", resource)
        if not parts:
            raise UsageError(
                f"invalid Kubernetes resource {spec!r}",
                hint="use kubernetes:job/[NAMESPACE/]NAME or "
                "kubernetes:statefulset/[NAMESPACE/]NAME; {job} in NAME is replaced with the job "
                "name",
            )
        self._kind, namespace, self._name = parts.groups()
        if not server:
            host = os.getenv("KUBERNETES_SERVICE_HOST")
            if not host:
                raise UsageError(
                    "cannot find the Kubernetes API server because the monitor is not running in "
                    "a pod",
                    hint="run `kubectl proxy` and use "
                    "kubernetes:job/NAMESPACE/NAME@http://127.0.0.1:8001",
                )
            server = "https://" + join(host, int(os.getenv("KUBERNETES_SERVICE_PORT", "443")))
        if not server.startswith(("http://", "https://")):
            raise UsageError(
                f"invalid Kubernetes API address {server!r}",
                hint="use an address that starts with http:// or https://",
            )
        self._server = server.rstrip("/")
        self._account = account
        self._namespace = namespace or self._read("namespace")
        if not self._namespace:
            raise UsageError(
                f"the namespace of {resource} is unknown without a service account",
                hint=f"use kubernetes:{self._kind}/NAMESPACE/{self._name}@{server}",
            )

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Set the number of pods. Kubernetes terminates those with the highest indexes."""
        await asyncio.to_thread(
            self._scale, self._name.replace("{job}", request.job), request.nodes
        )
        return ()

    def _scale(self, name: str, pods: int) -> None:
        if self._kind == "job":
            path = f"/apis/batch/v1/namespaces/{self._namespace}/jobs/{name}"
            spec = {"parallelism": pods, "completions": pods}  # They can change only together.
        else:
            path = f"/apis/apps/v1/namespaces/{self._namespace}/statefulsets/{name}/scale"
            spec = {"replicas": pods}
        headers = {"Content-Type": "application/merge-patch+json", "Accept": "application/json"}
        if token := self._read("token"):  # Kubernetes rotates the token.
            headers["Authorization"] = f"Bearer {token}"
        authority = self._account / "ca.crt"
        context = ssl.create_default_context(cafile=authority if authority.exists() else None)
        # Python 3.13 sets this flag, which rejects the certificate authority of older clusters.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        try:
            url = self._server + path
            send_json("PATCH", url, {"spec": spec}, headers, timeout=15.0, context=context)
        except HTTPError as error:
            response = error.read()
            try:
                message = json.loads(response).get("message", "")
            except (ValueError, AttributeError):
                message = response[:MAX_ERROR_LENGTH].decode(errors="replace")
            raise OSError(
                f"Kubernetes rejected the request for {path} ({error.code}): {message}"
            ) from error

    def _read(self, name: str) -> str:
        try:
            return (self._account / name).read_text().strip()
        except OSError:
            return ""


Provider = Command | LocalProvider | Slurm | Kubernetes
