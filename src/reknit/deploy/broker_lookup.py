"""Finds a job's broker: the one of `--nats`, the one of `reknit up`, or the job's own."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import time
import urllib.parse
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec

from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit._utils.formats import check_format
from reknit._utils.non_utf8_text import from_json
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, Home, JobDirectory
from reknit.config.hosts import join
from reknit.config.paths import parse_path
from reknit.config.settings import masked
from reknit.config.text_files import read_text
from reknit.security.key_file import read_key
from reknit.security.shared_secret import TLS_PASSWORD_PREFIX, broker_certificate

from .embedded_broker import CREDENTIALS_FILE, Broker
from .local_addresses import DEFAULT_PORT

# Read-only commands lock a control directory under this name. They finish quickly, so other
# processes wait for them.
READ_ONLY_HOLDER = "read"
READER_TIMEOUT = 15.0
LOCK_TIMEOUT = 0.3  # Another process may briefly take a lock in order to test it.


def parse_endpoint(nats: str, replicas: int = 0) -> Endpoint:
    """Parse `--nats`: the addresses of one cluster, an endpoint.json, or a credentials file.

    With addresses, `REKNIT_NATS_SYSTEM_PASSWORD` adds the login of the broker's system account.
    """
    if nats.startswith("@") or nats.endswith(".json"):
        endpoint = _endpoint_in_file(Path(parse_path(nats.removeprefix("@"))))
        return msgspec.structs.replace(endpoint, replicas=replicas or endpoint.replicas)

    # An invalid part can be a fragment of a password, so errors mask the whole value.
    shown = masked("nats", nats)
    try:
        urls, logins = _parse_addresses(nats)
    except ValueError:
        raise UsageError(
            f"invalid broker address {shown!r}",
            hint="use nats://user:password@host:port or host:port, and separate the brokers of a "
            "cluster with commas; write a comma in a password as %2C",
        ) from None
    if len(logins) > 1:
        raise UsageError(
            f"{shown!r} names several brokers with different credentials",
            hint="all brokers of a cluster accept the same user; include the credentials in only "
            "one address",
        )
    user, password = logins.pop() if logins else ("", "")
    system_password = os.environ.get("REKNIT_NATS_SYSTEM_PASSWORD", "")
    return Endpoint(
        url=",".join(urls),
        user=user,
        password=password,
        certificate=broker_certificate(password),
        system_user="system" if system_password else "",  # This name matches infra/nats.
        system_password=system_password,
        replicas=replicas,
    )


def _parse_addresses(nats: str) -> tuple[list[str], set[tuple[str, str]]]:
    """Return the URLs and the logins in a list of addresses, or raise `ValueError`."""
    addresses = [address.strip() for address in nats.split(",")]
    for previous, address in itertools.pairwise(addresses):
        # `user:123,x@host` would otherwise name the host `user` with the port 123.
        if "@" in address and "://" not in address and "@" not in previous:
            raise ValueError

    urls = []
    logins = set()
    for address in addresses:
        url = urllib.parse.urlsplit(address if "://" in address else f"nats://{address}")
        has_extra_text = url.path.strip("/") or len(address.split()) > 1
        if url.scheme not in ("nats", "tls") or not url.hostname or has_extra_text:
            raise ValueError
        urls.append(f"{url.scheme}://{join(url.hostname, url.port or DEFAULT_PORT)}")
        if url.username or url.password:
            logins.add(
                (urllib.parse.unquote(url.username or ""), urllib.parse.unquote(url.password or ""))
            )
    return urls, logins


def _endpoint_in_file(file: Path) -> Endpoint:
    hint = "set --nats to a broker's address, or to the endpoint.json in a job's directory"
    data = read_text(file, "the endpoint file", hint).encode()
    if b'"credentials"' not in data:
        try:
            return from_json(check_format(data, file), Endpoint)
        except ValueError as error:
            raise UsageError(f"{file} is not an endpoint file: {error}", hint=hint) from error

    if file.stat().st_mode & 0o007:
        raise UsageError(
            f"the credentials file {file} is accessible to all users of this machine",
            hint=f"restrict its permissions with `chmod 600 {file}`",
        )
    path = str(file.absolute())
    url = read_key(path).url
    if not url:
        raise UsageError(
            f"the credentials file {file} has no broker address",
            hint="create a new file with `reknit secure node NAME`",
        )
    return Endpoint(url=url, key=path)


def store_directory(home: Home, job: JobDirectory) -> ControlDirectory | None:
    """Return the local directory with the job's event log, or None for an external broker."""
    endpoint = job.endpoint()
    for directory in (home.up, job) if endpoint else (job,):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads((directory.store / CREDENTIALS_FILE).read_bytes())
            if endpoint is None or endpoint.store == stored["server_name"]:
                return directory
            # An endpoint names its store only if a password cannot identify it: a secured broker
            # uses none, and all stores of a rendezvous share one.
            # A password gets its prefix when the broker first listens on the network.
            passwords = (stored["password"], stored["password"].removeprefix(TLS_PASSWORD_PREFIX))
            if not endpoint.store and endpoint.password in passwords:
                return directory
    return None


def stored_server_name(directory: ControlDirectory) -> str:
    """Return the name of the broker that has last used a directory's store, or an empty string."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((directory.store / CREDENTIALS_FILE).read_bytes())["server_name"])
    return ""


@contextlib.contextmanager
def open_broker_for_reading(home: Home, job: JobDirectory) -> Iterator[tuple[Endpoint, bool]]:
    """Yield the job's broker and True if it is running, or else a temporary broker and False."""
    directory = store_directory(home, job)
    if directory is None:
        endpoint = job.endpoint()
        if endpoint is None:
            raise ControlPlaneUnreachable(
                f"cannot find the event log of job {job.name!r}",
                hint="set --nats to the address of the job's broker",
            )
        yield endpoint, True
        return

    deadline = time.monotonic() + READER_TIMEOUT
    while True:
        with directory.lock_broker(READ_ONLY_HOLDER, wait=LOCK_TIMEOUT) as is_acquired:
            if is_acquired:
                broker = Broker(
                    directory.store, die_with_parent=True, secure=home.secure, temporary=True
                )
                endpoint = broker.start()
                try:
                    yield endpoint, False
                finally:
                    broker.stop()
                return
        # Another read-only command may stop its temporary broker at any time, so wait for its lock
        # instead of connecting to that broker.
        holder = directory.holder()
        if not holder.startswith(READ_ONLY_HOLDER):
            break
        if time.monotonic() > deadline:
            raise ControlPlaneUnreachable(
                f"the event log of job {job.name!r} is locked by {holder}"
            )

    endpoint = directory.endpoint()
    if endpoint is None:
        raise ControlPlaneUnreachable(
            f"the broker of {directory.path} is starting or stopping", hint="try again in a moment"
        )
    yield endpoint, True


@contextlib.asynccontextmanager
async def connected(
    endpoint: Endpoint, source: str = "cli", timeout: float = 5.0
) -> AsyncIterator[Bus]:
    """Connect to a broker for the duration of the context."""
    bus = await Bus.connect(endpoint, source=source, timeout=timeout)
    try:
        yield bus
    finally:
        await bus.close()
