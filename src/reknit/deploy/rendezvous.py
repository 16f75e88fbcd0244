"""Implements the rendezvous for torchrun's flags.

With `--rdzv-endpoint node0:29400`, node0 starts the NATS broker on that port, and the other nodes
wait for it. Each launcher calls `locate` to determine its role, and then `connect`.

All nodes derive the broker's passwords from a shared secret. The broker's server name, which NATS
sends to every client before authentication, contains the job's name and a hash of the ID that the
user gave. Nodes therefore agree on the name even if they spell the address differently.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import hmac
import os
import re
import secrets
import signal
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from reknit._utils import output
from reknit._utils.errors import RendezvousTimeout, Unauthorized, UsageError
from reknit.bus.bus import Bus
from reknit.config.home import Home, stored_secret
from reknit.config.hosts import join, split
from reknit.config.sockets import loopback, resolve
from reknit.config.torchrun_flags import Rendezvous

from .control_plane import ControlPlane
from .embedded_broker import BrokerCredentials, PortInUseError
from .local_addresses import (
    check_host,
    external_address,
    is_local,
    is_loopback,
    node_name,
    route_to,
)

_RETRY_INTERVAL = 0.2
_GREETING_TIMEOUT = 3.0
_LOCAL_TIMEOUT = 30.0  # Seconds for another launcher on this machine to start the broker.
# Limits the host's part of a node name, to which a tag and a worker number are appended.
_MAX_HOST_NAME_LENGTH = 44

# Matches the name that `derive_credentials` builds. The groups are the fields of `_Greeting`.
_SERVER_NAME = re.compile(
    rb'"server_name":"(rendezvous-[0-9a-f]+-([0-9a-f]+)-([0-9a-f]*)-([01])-([A-Za-z0-9_-]+))"'
)


@dataclasses.dataclass(frozen=True)
class RendezvousRole:
    """This node's role in a rendezvous, and the values that it needs to connect."""

    rendezvous: Rendezvous
    job: str  # The name that the hosting node has chosen.
    secret: str = dataclasses.field(repr=False)
    may_host: bool  # Whether this node starts the broker, unless another local launcher has.
    address: str  # The address at which other nodes reach this node.
    node: str  # The default name of this node.
    job_id: str  # The value of `--job` or `--rdzv-id`, or an empty string.
    # Whether the job resumes its unfinished run. Every node needs the hosting node's choice,
    # because any node may be the first to request the run.
    resumes: bool


class _Greeting(NamedTuple):
    """What a broker reveals about its job before authentication."""

    server_name: str
    id_hash: str
    address: str  # The hosting node's own `host:port`. The endpoint may be forwarded to it.
    resumes: bool
    job: str


def _hash_id(job_id: str) -> str:
    return hashlib.sha256(job_id.encode()).hexdigest()[:12]


def locate(
    rendezvous: Rendezvous,
    *,
    job_id: str,
    choose_name: Callable[[], tuple[str, bool]],
    secret: str,
    home: Home,
    local_address: str,
    is_quiet: bool = False,
) -> RendezvousRole:
    """Determine whether this node hosts the rendezvous.

    If it does not, wait until the host has started the broker. SIGTERM then raises `SystemExit`,
    from the start of the wait until the launcher installs its handler.

    ``job_id``, ``secret`` and ``local_address`` are empty unless the user has specified them. The
    hosting node calls ``choose_name``, which returns the name of the job and whether it resumes.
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

    if rendezvous.host == "localhost":
        rendezvous = dataclasses.replace(rendezvous, host=loopback())
    may_host = is_local(rendezvous.host) if rendezvous.is_host is None else rendezvous.is_host
    if may_host:
        job, resumes = choose_name()
    else:
        signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
        greeting = asyncio.run(_wait_for_broker(rendezvous, job_id, is_quiet))
        job = greeting.job
        resumes = greeting.resumes

    address = _own_address(rendezvous, local_address)
    # Launchers with different state directories or network namespaces can share a host name, so a
    # tag keeps their node names distinct.
    tag = hashlib.sha256(os.fsencode(f"{address} {home.root}")).hexdigest()[:4]
    return RendezvousRole(
        rendezvous=rendezvous,
        job=job,
        secret=secret or _user_secret(),
        may_host=may_host,
        address=address,
        node=f"{node_name()[:_MAX_HOST_NAME_LENGTH]}-{tag}",
        job_id=job_id,
        resumes=resumes,
    )


def derive(secret: str, job: str, purpose: str) -> str:
    """Derive a secret for one job and purpose from the nodes' shared secret."""
    return hmac.new(os.fsencode(secret), f"{job}/{purpose}".encode(), hashlib.sha256).hexdigest()


def derive_credentials(
    secret: str, job: str, job_id: str = "", *, resumes: bool = False, address: str = ""
) -> BrokerCredentials:
    """Derive the broker's credentials from the shared secret."""
    return BrokerCredentials(
        # The random part distinguishes the brokers of launchers that start at the same time.
        server_name=(
            f"rendezvous-{secrets.token_hex(6)}-{_hash_id(job_id)}-{address.encode().hex()}-"
            f"{resumes:d}-{job}"
        ),
        password=derive(secret, job, "broker"),
        system_password=derive(secret, job, "system"),
    )


async def connect(role: RendezvousRole, plane: ControlPlane, source: str) -> Bus:
    """Start the broker if this node hosts the rendezvous, and connect to it."""
    rendezvous = role.rendezvous
    address = join(role.address, rendezvous.port)
    credentials = derive_credentials(
        role.secret, role.job, role.job_id, resumes=role.resumes, address=address
    )
    plane.endpoint = credentials.endpoint(f"nats://{rendezvous}")
    if role.may_host:
        await _start_broker(role, plane, credentials)
    if not plane.hosts_broker and (greeting := await _read_greeting(rendezvous)):
        # The job's local directory has an unused store with the same password if this node has lost
        # the race for the port, or hosted an earlier run. With the real broker's name in the
        # endpoint, commands such as `reknit status` do not read that store.
        plane.endpoint = msgspec.structs.replace(plane.endpoint, store=greeting.server_name)
    try:
        return await Bus.connect(plane.endpoint, source=source, timeout=rendezvous.timeout)
    except Unauthorized:
        raise Unauthorized(
            f"the broker at {rendezvous} rejected this node's secret",
            hint="set REKNIT_SECRET (or --secret-file) to the same value on every node",
        ) from None


async def _start_broker(
    role: RendezvousRole, plane: ControlPlane, credentials: BrokerCredentials
) -> None:
    """Start the job's broker, or wait until another launcher on this machine has started it."""
    rendezvous = role.rendezvous
    # Like torchrun, listen on all interfaces: the host's own name may resolve to 127.0.1.1 on the
    # host itself.
    everywhere = "::" if ":" in role.address else "0.0.0.0"  # noqa: S104
    interface = rendezvous.host if is_loopback(rendezvous.host) else everywhere
    deadline = time.monotonic() + _LOCAL_TIMEOUT
    try:
        while not plane.try_start_broker("run", interface, rendezvous.port, credentials):
            if await _is_served(role):
                return
            if time.monotonic() > deadline:
                raise UsageError(
                    f"job {role.job!r} is already running, but its broker is not at {rendezvous}",
                    hint="jobs that share a state directory need different values of --job",
                )
            await asyncio.sleep(_RETRY_INTERVAL)
    except PortInUseError as error:
        if not await _is_served(role):
            raise UsageError(
                f"failed to start the broker at {rendezvous}: {error}",
                hint="set --rdzv-endpoint or --master-port to a free port",
            ) from None


async def _is_served(role: RendezvousRole) -> bool:
    greeting = await _read_greeting(role.rendezvous)
    return greeting is not None and greeting.job == role.job


async def _wait_for_broker(rendezvous: Rendezvous, job_id: str, is_quiet: bool) -> _Greeting:
    """Wait for the broker of ``job_id``, or of any job if ``job_id`` is empty."""
    deadline = time.monotonic() + rendezvous.timeout
    reported = None
    while True:
        greeting = await _read_greeting(rendezvous)
        if greeting is None:
            state = "it is not running yet, or its own command gives the address as localhost"
        elif job_id not in ("", greeting.job) and _hash_id(job_id) != greeting.id_hash:
            state = f"it serves job {greeting.job!r}, not {job_id!r}"
        elif is_loopback(rendezvous.host) or await _read_greeting(
            Rendezvous(*split(greeting.address))
        ):
            return greeting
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


async def _read_greeting(rendezvous: Rendezvous) -> _Greeting | None:
    """Return the greeting of the broker at an address, or None if there is none."""
    try:
        async with asyncio.timeout(_GREETING_TIMEOUT):
            reader, writer = await asyncio.open_connection(rendezvous.host, rendezvous.port)
            try:
                match = _SERVER_NAME.search(await reader.readline())
            finally:
                writer.close()
    except (OSError, ValueError):
        return None
    if match is None:
        return None
    server_name, id_hash, encoded, resumes, job = (group.decode() for group in match.groups())
    address = bytes.fromhex(encoded).decode()
    return _Greeting(server_name, id_hash, address, resumes=resumes == "1", job=job)


def _own_address(rendezvous: Rendezvous, requested: str) -> str:
    if requested:
        check_host(requested)
        # torchrun accepts `--local-addr $(hostname)`, because it listens on all interfaces. This
        # node listens only on its address, so it cannot use a name that resolves to 127.0.1.1.
        if is_loopback(requested) or not is_loopback(resolve(requested)):
            return requested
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
    directory.mkdir(mode=0o700, exist_ok=True)
    status = directory.lstat()
    is_private = status.st_uid == os.getuid() and not status.st_mode & 0o077
    if not stat.S_ISDIR(status.st_mode) or not is_private:
        raise UsageError(
            f"cannot store a secret in {directory}, because the directory is not private to this "
            "user",
            hint="set REKNIT_SECRET to the same value for every node",
        )
    return stored_secret(directory / "secret")
