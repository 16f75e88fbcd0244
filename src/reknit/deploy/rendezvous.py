"""Determines how the nodes of a job meet, and with which credentials.

With `--rdzv-endpoint node0:29400`, node0 starts the NATS broker on that port, and the other nodes
wait for it. Each launcher calls `locate` to determine its role, and then `select_broker` and
`log_in`. Without an endpoint, it calls `meet_in_directory`, and `Failover` selects the broker.

All nodes derive the broker's passwords and certificate from a shared secret.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from reknit._utils import output
from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import ReknitError, RendezvousTimeout, Unauthorized, UsageError
from reknit.bus.bus import Bus
from reknit.checkpoint.broker_records import DIRECTORY_GROUP, BrokerRecords
from reknit.checkpoint.storage import in_thread
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, stored_secret
from reknit.config.hosts import join, split
from reknit.config.sockets import loopback, resolve
from reknit.config.torchrun_flags import Rendezvous
from reknit.security.shared_secret import check_strength, derive

from .control_plane import ControlPlane
from .embedded_broker import BrokerCredentials, PortInUseError
from .greeting import Greeting, new_server_name, read_greeting, short_hash
from .local_addresses import (
    broker_key,
    check_host,
    external_address,
    is_local,
    is_loopback,
    node_name,
    route_to,
)

_RETRY_INTERVAL = 0.2
_LOOKUP_TIMEOUT = 3.0
_LOCAL_TIMEOUT = 30.0  # Seconds for another launcher on this machine to start the broker.
# Limits the host's part of a node name, to which a tag and a worker number are appended.
_MAX_HOST_NAME_LENGTH = 44


@dataclasses.dataclass(frozen=True)
class RendezvousRole:
    """This node's role in a rendezvous, and the values that it needs to connect."""

    rendezvous: Rendezvous | None  # None if the nodes meet through the checkpoint directory.
    job: str  # The name that the hosting node has chosen.
    secret: str = dataclasses.field(repr=False)
    may_host: bool  # Whether this node starts the broker, unless another local launcher has.
    address: str  # The address at which other nodes reach this node.
    node: str  # The preferred name of this node.
    job_id: str  # The value of `--job` or `--rdzv-id`, or an empty string.
    # Whether the job resumes its unfinished run. Every node needs the hosting node's choice,
    # because any node may be the first to request the run.
    resumes: bool
    checkpoint_dir: str = ""  # Empty unless the control plane can move to another node.
    group: str = DIRECTORY_GROUP  # See `BrokerRecords`.
    port: int = 0  # For a broker that is not at the endpoint. 0 selects a free port.

    @property
    def secret_tag(self) -> str:
        """See `BrokerRecord`."""
        return derive(self.secret, self.job, "tag")[:4]


def meet_in_directory(
    checkpoint_dir: str, job: str, *, secret: str, home: Home, local_address: str, port: int
) -> RendezvousRole:
    """Return the role of a node whose job has no endpoint."""
    check_strength(secret)
    address = _requested_address(local_address) or external_address()
    return RendezvousRole(
        rendezvous=None,
        job=job,
        secret=secret,
        may_host=True,
        address=address,
        node=_default_node_name(address, home),
        job_id=job,
        resumes=True,
        checkpoint_dir=checkpoint_dir,
        port=port,
    )


def locate(
    rendezvous: Rendezvous,
    *,
    job_id: str,
    choose_name: Callable[[], tuple[str, bool]],
    secret: str,
    home: Home,
    local_address: str,
    is_quiet: bool = False,
    checkpoint_dir: str = "",
    expected_job: str = "",
) -> RendezvousRole:
    """Determine whether this node hosts the rendezvous.

    If it does not, wait until the host has started the broker. SIGTERM then raises `SystemExit`,
    from the start of the wait until the launcher installs its handler.

    ``job_id``, ``secret`` and ``local_address`` are empty unless the user has specified them. The
    hosting node calls ``choose_name``, which returns the name of the job and whether it resumes.
    A waiting node also looks for ``expected_job`` in ``checkpoint_dir``, in case it has moved.
    """
    if home.secure.exists():
        raise UsageError(
            f"this cluster is secured, so the rendezvous at {rendezvous} cannot use a shared "
            "secret",
            hint=(
                "start the broker with `reknit up --host ADDRESS`, and add --nats KEY_FILE --job "
                "NAME on every node"
            ),
        )
    if not secret and not is_loopback(rendezvous.host):
        raise UsageError(
            f"nodes that use the rendezvous at {rendezvous} need a shared secret, but "
            "REKNIT_SECRET is not set",
            hint=(
                "generate a value once with `openssl rand -hex 32`, then `export "
                "REKNIT_SECRET=<value>` on every node"
            ),
        )
    if secret:
        check_strength(secret)

    if rendezvous.host == "localhost":
        rendezvous = dataclasses.replace(rendezvous, host=loopback())
    may_host = is_local(rendezvous.host) if rendezvous.is_host is None else rendezvous.is_host
    group = broker_key(f"nats://{rendezvous}")
    if may_host:
        job, resumes = choose_name()
    else:
        signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
        records = None
        if checkpoint_dir and expected_job:
            records = BrokerRecords(checkpoint_dir, expected_job, group)
        rendezvous, greeting = asyncio.run(_wait_for_broker(rendezvous, job_id, records, is_quiet))
        job = greeting.job
        resumes = greeting.resumes

    address = _requested_address(local_address) or _address_toward(rendezvous)
    return RendezvousRole(
        rendezvous=rendezvous,
        job=job,
        secret=secret or _user_secret(),
        may_host=may_host,
        address=address,
        node=_default_node_name(address, home),
        job_id=job_id,
        resumes=resumes,
        checkpoint_dir=checkpoint_dir,
        group=group,
    )


def _default_node_name(address: str, home: Home) -> str:
    # Launchers with different state directories or network namespaces can share a host name, so a
    # tag keeps their node names distinct.
    tag = hashlib.sha256(os.fsencode(f"{address} {home.root}")).hexdigest()[:4]
    return f"{node_name()[:_MAX_HOST_NAME_LENGTH]}-{tag}"


def derive_credentials(secret: str, job: str, server_name: str = "") -> BrokerCredentials:
    """Derive the broker's credentials from the shared secret."""
    return BrokerCredentials(
        server_name=server_name,
        password=derive(secret, job, "broker"),
        system_password=derive(secret, job, "system"),
    ).with_tls()


def credentials_of(role: RendezvousRole, address: str, group: str) -> BrokerCredentials:
    """Return the credentials of a new broker on this node."""
    name = new_server_name(
        role.job, job_id=role.job_id, group=group, address=address, resumes=role.resumes
    )
    return derive_credentials(role.secret, role.job, name)


def endpoint_at(secret: str, job: str, address: str, server_name: str) -> Endpoint:
    """Return the endpoint of the job's broker with a given `host:port` and name."""
    endpoint = derive_credentials(secret, job).endpoint(f"nats://{address}")
    # The job's local directory has an unused store with the same password if this node has lost
    # the race for the port, or hosted an earlier broker. With the real broker's name in the
    # endpoint, commands such as `reknit status` do not read that store.
    return replace(endpoint, store=server_name)


async def select_broker(
    role: RendezvousRole, plane: ControlPlane, credentials: BrokerCredentials | None = None
) -> None:
    """Use the broker at the role's endpoint, and start it if this node hosts the rendezvous."""
    rendezvous = role.rendezvous
    assert rendezvous
    address = join(role.address, rendezvous.port)
    credentials = credentials or credentials_of(role, address, role.group)
    plane.use_broker(endpoint_at(role.secret, role.job, str(rendezvous), credentials.server_name))
    if role.may_host:
        await _start_broker(role, plane, credentials)
    if not plane.hosts_broker and (greeting := await _read_greeting(rendezvous)):
        plane.use_broker(endpoint_at(role.secret, role.job, str(rendezvous), greeting.server_name))


async def log_in(endpoint: Endpoint, source: str, timeout: float) -> Bus:
    """Connect to the selected broker."""
    try:
        return await Bus.connect(endpoint, source=source, timeout=timeout)
    except Unauthorized:
        raise Unauthorized(
            f"the broker at {endpoint.url.removeprefix('nats://')} rejected this node's secret",
            hint="set REKNIT_SECRET (or --secret-file) to the same value on every node",
        ) from None


async def _start_broker(
    role: RendezvousRole, plane: ControlPlane, credentials: BrokerCredentials
) -> None:
    """Start the job's broker, or wait until another launcher on this machine has started it."""
    rendezvous = role.rendezvous
    assert rendezvous
    # Like torchrun, listen on all interfaces: the host's own name may resolve to 127.0.1.1 on the
    # host itself.
    everywhere = "::" if ":" in role.address else "0.0.0.0"  # noqa: S104
    interface = rendezvous.host if is_loopback(rendezvous.host) else everywhere
    deadline = time.monotonic() + _LOCAL_TIMEOUT
    try:
        while not plane.try_start_broker("run", interface, rendezvous.port, credentials):
            if await is_served(role):
                return
            if time.monotonic() > deadline:
                raise UsageError(
                    f"job {role.job!r} is already running, but its broker is not at {rendezvous}",
                    hint="jobs that share a state directory need different values of --job",
                )
            await asyncio.sleep(_RETRY_INTERVAL)
    except PortInUseError as error:
        if not await is_served(role):
            raise UsageError(
                f"failed to start the broker at {rendezvous}: {error}",
                hint="set --rdzv-endpoint or --master-port to a free port",
            ) from None


async def is_served(role: RendezvousRole) -> bool:
    """Return whether the job's broker replies at the role's endpoint."""
    greeting = await _read_greeting(role.rendezvous) if role.rendezvous else None
    return greeting is not None and greeting.job == role.job


async def _wait_for_broker(
    rendezvous: Rendezvous, job_id: str, records: BrokerRecords | None, is_quiet: bool
) -> tuple[Rendezvous, Greeting]:
    """Wait for the broker of ``job_id``, or of any job if it is empty, and return its address."""
    deadline = time.monotonic() + rendezvous.timeout
    reported = None
    while True:
        greeting = await _read_greeting(rendezvous)
        if greeting is None and records and (moved := await _read_recorded_greeting(records)):
            host, port = split(moved.address)
            return dataclasses.replace(rendezvous, host=host, port=port), moved
        if greeting is None:
            state = "it is not running yet, or its own command gives the address as localhost"
        elif job_id not in ("", greeting.job) and short_hash(job_id) != greeting.id_hash:
            state = f"it serves job {greeting.job!r}, not {job_id!r}"
        elif is_loopback(rendezvous.host) or await read_greeting(*split(greeting.address)):
            return rendezvous, greeting
        else:
            # The broker listens on all interfaces, but the ranks would wait for this address.
            host, _ = split(greeting.address)
            state = (
                f"its node advertises {host}, which this node cannot reach; set "
                f"--local-addr on {rendezvous.host}"
            )

        if time.monotonic() > deadline:
            raise RendezvousTimeout(
                f"timed out after {rendezvous.timeout:g} s waiting for the broker at "
                f"{rendezvous}: {state}",
                hint=(
                    f"run the same command on {rendezvous.host}. If that machine does not "
                    "recognize the address as its own, add --rdzv-conf is_host=1 there"
                ),
            )
        if state != reported and (greeting or not is_quiet):
            output.note(f"waiting for the broker at {rendezvous}: {state}")
            reported = state
        await asyncio.sleep(_RETRY_INTERVAL)


async def _read_greeting(rendezvous: Rendezvous) -> Greeting | None:
    return await read_greeting(rendezvous.host, rendezvous.port)


async def _read_recorded_greeting(records: BrokerRecords) -> Greeting | None:
    """Return the greeting of the latest broker in the checkpoint directory, if it replies."""
    with contextlib.suppress(ReknitError, OSError):
        if record := await asyncio.wait_for(in_thread(records.latest), _LOOKUP_TIMEOUT):
            greeting = await read_greeting(*split(record.address))
            if greeting and greeting.server_name == record.server_name:
                return greeting
    return None


def _requested_address(requested: str) -> str:
    """Return the value of `--local-addr`, or an empty string if it is missing or unsuitable."""
    if not requested:
        return ""
    check_host(requested)
    # torchrun accepts `--local-addr $(hostname)`, because it listens on all interfaces. This node
    # listens only on its address, so it cannot use a name that resolves to 127.0.1.1.
    return requested if is_loopback(requested) or not is_loopback(resolve(requested)) else ""


def _address_toward(rendezvous: Rendezvous) -> str:
    address = route_to(f"nats://{rendezvous}")
    if is_loopback(address) and not is_loopback(rendezvous.host):
        address = external_address()
        output.note(
            f"{rendezvous.host} has no external address on this host; using {address} (override "
            "with --local-addr)"
        )
    return address


def _user_secret() -> str:
    """Return a secret that this user's launchers on this host share across state directories."""
    directory = Path(tempfile.gettempdir(), f"reknit-secret-{os.getuid()}")
    try:
        own_directory(directory, forbidden=0o077)
    except PermissionError as error:
        raise UsageError(
            f"cannot store a secret in {directory}, because the directory is not private to this "
            "user",
            hint="set REKNIT_SECRET to the same value for every node",
        ) from error
    return stored_secret(directory / "secret")
