"""Finds a job's broker: the one given with `--nats`, the one of `reknit up`, or the job's own.

Commands that inspect a job use `open_broker_for_reading`. `reknit run` and `reknit up` lock a
control directory themselves, and call `start_broker`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import time
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, Home, JobDirectory, lock, read_endpoint
from reknit.config.settings import masked
from reknit.security.key_file import read_key

from .broker_files import BrokerCredentials, BrokerStore
from .embedded_broker import Broker, PortInUseError

DEFAULT_PORT = 4222
# Lock holder name of read-only commands. They finish quickly, so other processes wait for them.
READ_ONLY_HOLDER = "read"
READER_TIMEOUT = 15.0  # Seconds to wait for a read-only command to release a broker's store.
_HOLDER_CHECK_INTERVAL = 0.3  # Seconds between checks of which command holds a lock.
_BROKER_EXIT_TIMEOUT = 5.0  # Seconds to wait for a previous broker process to exit.


def parse_endpoint(nats: str, replicas: int = 0) -> Endpoint:
    """Parse the value of `--nats` into the URL and credentials of a NATS broker.

    With addresses, `REKNIT_NATS_SYSTEM_PASSWORD` adds the login of the broker's system account.

    Args:
        nats: An address, comma-separated addresses of one cluster, an endpoint.json, or a
            credentials file.
        replicas: Number of brokers that store each event. 0 uses the value in the file, or else the
            default.

    Raises:
        UsageError: If the address or file is invalid.
    """
    file = Path(nats.removeprefix("@"))
    if nats.startswith("@") or nats.endswith(".json"):
        if not file.exists():
            raise UsageError(
                f"{file} does not exist",
                hint=(
                    "set --nats to a broker's address, or to the endpoint.json in a job's directory"
                ),
            )
        endpoint = _endpoint_in_credentials(file) or read_endpoint(file)
        if endpoint is None:
            raise UsageError(
                f"{file} is not an endpoint file",
                hint="set --nats to the endpoint.json in a job's directory",
            )
        return msgspec.structs.replace(endpoint, replicas=replicas or endpoint.replicas)

    try:
        brokers = [_parse_address(address) for address in _split_addresses(nats)]
    except ValueError:
        # The invalid part can be a fragment of a password, so the whole value is masked.
        raise _invalid_address_error(nats) from None
    logins = {(broker.user, broker.password) for broker in brokers} - {("", "")}
    if len(logins) > 1:
        raise UsageError(
            f"{masked('nats', nats)!r} names several brokers with different credentials",
            hint=(
                "all brokers of a cluster accept the same user; include the credentials in only "
                "one address"
            ),
        )

    user, password = logins.pop() if logins else ("", "")
    url = ",".join(broker.url for broker in brokers)
    endpoint = Endpoint(url=url, user=user, password=password, replicas=replicas)
    # The user name matches the configuration in infra/nats.
    if system := os.environ.get("REKNIT_NATS_SYSTEM_PASSWORD"):
        return msgspec.structs.replace(endpoint, system_user="system", system_password=system)
    return endpoint


def _endpoint_in_credentials(file: Path) -> Endpoint | None:
    """Return the endpoint in a credentials file, or None if `file` is another kind of file."""
    path = str(file.absolute())
    try:
        if b'"credentials"' not in file.read_bytes():
            return None
    except OSError:
        return None
    if file.stat().st_mode & 0o007:
        raise UsageError(
            f"the credentials file {file} is accessible to all users of this machine",
            hint=f"restrict its permissions with `chmod 600 {file}`",
        )
    url = read_key(path).url
    if not url:
        raise UsageError(
            f"the credentials file {file} has no broker address",
            hint="create a new file with `reknit secure node NAME`",
        )
    return Endpoint(url=url, key=path)


def _split_addresses(nats: str) -> list[str]:
    """Split a list of addresses. Raises `ValueError` if a comma may be part of a password.

    For example, `user:123,x@host` would otherwise name the host `user` with the port 123.
    """
    addresses = [address.strip() for address in nats.split(",")]
    for previous, address in itertools.pairwise(addresses):
        may_end_password = "@" in address and "://" not in address
        if may_end_password and "@" not in previous:
            raise ValueError("ambiguous comma")
    return addresses


def _parse_address(nats: str) -> Endpoint:
    """Parse the address of a single broker. Raises `ValueError` if it is invalid."""
    address = nats if "://" in nats else f"nats://{nats}"
    url = urllib.parse.urlsplit(address)
    port = url.port or DEFAULT_PORT

    has_space = any(character.isspace() for character in nats)
    is_well_formed = url.scheme in {"nats", "tls"} and not url.path.strip("/") and not has_space
    if not is_well_formed or not url.hostname:
        raise ValueError("invalid broker address")
    return Endpoint(
        url=f"{url.scheme}://{join(url.hostname, port)}",
        user=urllib.parse.unquote(url.username or ""),
        password=urllib.parse.unquote(url.password or ""),
    )


def _invalid_address_error(nats: str) -> UsageError:
    return UsageError(
        f"invalid broker address {masked('nats', nats)!r}",
        hint=(
            "use nats://user:password@host:port or host:port, and separate the brokers of a "
            "cluster with commas; write a comma in a password as %2C"
        ),
    )


def _stored_credential(directory: ControlDirectory, field: str) -> str | None:
    """Return a field of the credentials in a broker's store, or None if there is no store."""
    try:
        return str(json.loads((directory.store / "credentials.json").read_text())[field])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def store_directory(home: Home, job: JobDirectory) -> ControlDirectory | None:
    """Return the local directory with the job's event log, or None for an external broker."""
    endpoint = job.endpoint()
    if endpoint is None:
        return job if _stored_credential(job, "password") else None

    # A store's random password normally identifies it. However, an endpoint with a credentials file
    # (`key`) has no password, and all stores of a rendezvous share one. These endpoints identify
    # the store by its server name, which is in `endpoint.store`.
    if endpoint.key or endpoint.store:
        field = "server_name"
        expected = endpoint.store  # This is empty for an external broker, so no store matches.
    else:
        field = "password"
        expected = endpoint.password
    for directory in (home.up, job):
        if expected and _stored_credential(directory, field) == expected:
            return directory
    return None


def start_broker(
    directory: ControlDirectory,
    *,
    port: int = 0,
    host: str = "",
    any_port: bool = False,
    credentials: BrokerCredentials | None = None,
    temporary: bool = False,
    ping_interval: int = 1,
) -> Broker:
    """Start a NATS broker that stores its data in `directory`.

    Args:
        directory: The control directory, whose lock the caller must hold.
        port: The port to listen on. 0 reuses the store's previous port, or selects a free one.
        host: The address to listen on. The default is the loopback address.
        any_port: With port 0, select a free port if the previous port is in use.
        credentials: Replaces the credentials in the store.
        temporary: Select a free port, and do not save it in the store.
        ping_interval: Seconds between the broker's pings of each client.
    """
    wait_for_store(directory.store)
    secure = Home(directory.home).secure
    authority = secure if secure.exists() else None
    broker = Broker(
        directory.store,
        port,
        host=host or loopback(),
        die_with_parent=True,
        secure=authority,
        credentials=credentials,
        temporary=temporary,
        ping_interval=ping_interval,
    )
    try:
        broker.start()
    except PortInUseError:
        port_file = BrokerStore(directory.store).port_file
        may_replace_saved_port = port == 0 and any_port and port_file.is_file()
        if not may_replace_saved_port:
            raise
        port_file.unlink()
        broker.start()
    return broker


def wait_for_store(store: Path) -> None:
    """Wait briefly for a previous broker process to exit and unlock its store.

    A timeout is not an error here, because `Broker.start` fails if the store is still locked.
    """
    try:
        fd = os.open(store / "lock", os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return
    try:
        lock(fd, _BROKER_EXIT_TIMEOUT)
    finally:
        os.close(fd)


class OpenBroker(NamedTuple):
    """A broker from which a job's event log can be read."""

    endpoint: Endpoint
    was_running: bool  # False if the broker was started only for reading.


@contextlib.contextmanager
def open_broker_for_reading(home: Home, job: JobDirectory) -> Iterator[OpenBroker]:
    """Yield the broker that has a job's event log.

    If the broker is not running, a temporary one is started for the duration of the context.
    """
    directory = store_directory(home, job)
    if directory is None:
        endpoint = job.endpoint()
        if endpoint is None:
            raise ControlPlaneUnreachable(
                f"cannot find the event log of job {job.name!r}",
                hint="set --nats to the address of the job's broker",
            )
        yield OpenBroker(endpoint, was_running=True)
        return

    with contextlib.ExitStack() as stack:
        if _lock_unless_served(directory, job, stack):
            yield OpenBroker(stack.enter_context(_temporary_broker(directory)), was_running=False)
            return
        live = directory.endpoint()
        if live is None:
            raise ControlPlaneUnreachable(
                f"the broker of {directory.path} is starting or stopping",
                hint="try again in a moment",
            )
        yield OpenBroker(live, was_running=True)


def _lock_unless_served(
    directory: ControlDirectory, job: JobDirectory, stack: contextlib.ExitStack
) -> bool:
    """Lock a broker's directory until `stack` closes, and return True.

    Return False if `reknit run` or `reknit up` holds the lock, and therefore runs the broker.
    """
    deadline = time.monotonic() + READER_TIMEOUT
    while not stack.enter_context(
        directory.lock_broker(READ_ONLY_HOLDER, wait=_HOLDER_CHECK_INTERVAL)
    ):
        # Another read-only command may stop its temporary broker at any time, so wait for its lock
        # instead of connecting to that broker.
        if not directory.holder().startswith(READ_ONLY_HOLDER):
            return False
        if time.monotonic() > deadline:
            raise ControlPlaneUnreachable(
                f"the event log of job {job.name!r} is locked by {directory.holder()}"
            )
    return True


@contextlib.contextmanager
def _temporary_broker(directory: ControlDirectory) -> Iterator[Endpoint]:
    # Running nodes must not reconnect to this broker, which has no services and exits with the
    # command.
    broker = start_broker(directory, temporary=True)
    try:
        yield broker.endpoint
    finally:
        broker.stop()
