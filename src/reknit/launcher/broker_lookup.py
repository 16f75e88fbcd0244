"""The way to a broker: one that is given, the one of `reknit up`, or one of the job's own, which is started here.

Used like this: `with reading(settings, job) as (endpoint, live): …` for the verbs that look; `run` and `up` hold the
control of a folder themselves and use `start_broker`.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

import msgspec

from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlFolder, Home, JobFolder, lock, read_endpoint
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError
from reknit.security.key_file import read_key

from .embedded_broker import Broker, Credentials

DEFAULT_PORT = 4222
READ = "read"  # what a verb that only looks writes into the lock: others wait for it, since it is soon done
PATIENCE = 15.0  # seconds to wait for another process that is about to be done with a store


def given(nats: str, replicas: int = 0) -> Endpoint:
    """Turn the setting `nats` into an endpoint: an address, several of one cluster with commas, or a file that has one.

    With 0 `replicas` the file says on how many brokers each event is stored, else as many as is good.
    """
    file = Path(nats.removeprefix("@"))
    if nats.startswith("@") or nats.endswith(".json"):
        endpoint = _of_key(file) or read_endpoint(file)
        if not file.exists():
            raise UsageError(f"{file} does not exist", hint="give the endpoint.json of a job's folder, or an address")
        if endpoint is None:
            raise UsageError(f"{file} does not hold an endpoint", hint="give the endpoint.json of a job's folder")
        return msgspec.structs.replace(endpoint, replicas=replicas or endpoint.replicas)
    brokers = [_broker(part.strip()) for part in nats.split(",")]
    logins = {(broker.user, broker.password) for broker in brokers} - {("", "")}
    if len(logins) > 1:
        raise UsageError(
            f"{_hidden(nats)!r} names several brokers with different credentials",
            hint="brokers of one cluster let the same user in; give the credentials with one of them",
        )
    user, password = next(iter(logins), ("", ""))
    url = ",".join(broker.url for broker in brokers)
    endpoint = Endpoint(url=url, user=user, password=password, replicas=replicas)
    if system := os.environ.get("REKNIT_NATS_SYSTEM_PASSWORD"):  # as in infra/nats
        return msgspec.structs.replace(endpoint, system_user="system", system_password=system)
    return endpoint


def _of_key(file: Path) -> Endpoint | None:
    """The broker that a key file names; None if it is no key file."""
    path = str(file.absolute())
    try:
        if b'"credentials"' not in file.read_bytes():
            return None
    except OSError:
        return None
    if file.stat().st_mode & 0o007:
        raise UsageError(f"the key {file} is open to all users of this machine", hint=f"chmod 600 {file}")
    if not read_key(path).url:
        raise UsageError(f"the key {file} names no broker", hint="make one that does: reknit secure node NAME")
    return Endpoint(url=read_key(path).url, key=path)


def _broker(nats: str) -> Endpoint:
    """One broker's address."""
    url = urllib.parse.urlsplit(nats if "://" in nats else f"nats://{nats}")
    try:
        port = url.port or DEFAULT_PORT
    except ValueError:
        port = -1
    known = url.scheme in {"nats", "tls"} and bool(url.hostname) and not url.path.strip("/")
    if not known or url.hostname is None or port < 0 or any(c.isspace() for c in nats):
        raise UsageError(
            f"{_hidden(nats)!r} is not the address of a broker",
            hint="write nats://user:password@host:port or host:port, several of one cluster with commas between them",
        )
    return Endpoint(
        url=f"{url.scheme}://{join(url.hostname, port)}",
        user=urllib.parse.unquote(url.username or ""),
        password=urllib.parse.unquote(url.password or ""),
    )


def _hidden(nats: str) -> str:
    return ",".join(part.strip().rpartition("@")[2] for part in nats.split(","))


def key_of(folder: ControlFolder, what: str = "password") -> str:
    """What tells one store from another: the password that its broker made for itself; empty if it has no store."""
    try:
        return str(json.loads((folder.store / "credentials.json").read_text())[what])
    except (OSError, ValueError, KeyError, TypeError):
        return ""


def folder_of(home: Home, job: JobFolder) -> ControlFolder | None:
    """The folder whose store holds the job's log; None: a broker that is not ours, told in endpoint.json."""
    endpoint = job.endpoint()
    what = "server_name" if endpoint is not None and endpoint.key else "password"
    known = (endpoint.store or endpoint.password) if endpoint is not None else ""
    if known and known == key_of(home.up, what):
        return home.up
    own = key_of(job, what)
    if own and (endpoint is None or known == own):
        return job
    return None


def start_broker(
    folder: ControlFolder,
    *,
    port: int = 0,
    host: str = "",
    any_port: bool = False,
    credentials: Credentials | None = None,
) -> Broker:
    """Start the broker over a folder's store; the caller holds the folder's control.

    Port 0: the one it had before, or a free one. With `any_port` a free one also where somebody else has taken that.
    """
    wait_for_store(folder.store)
    secure = Home(folder.home).secure
    broker = Broker(
        folder.store,
        port,
        host=host or loopback(),
        die_with_parent=True,
        secure=secure if secure.exists() else None,
        credentials=credentials,
    )
    try:
        broker.start()
    except UsageError:
        kept = folder.store / "port"
        if port or not any_port or not kept.is_file():
            raise
        kept.unlink()
        broker.start()
    return broker


def wait_for_store(store: Path) -> None:
    """A broker whose launcher was killed is itself being killed just now: wait for the kernel to be done with it."""
    try:
        fd = os.open(store / "lock", os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return
    try:
        lock(fd, 5.0)
    finally:
        os.close(fd)


@contextlib.contextmanager
def reading(home: Home, job: JobFolder) -> Iterator[tuple[Endpoint, bool]]:
    """Reach the log of a job: at its living broker (True), else at one that is started only to read (False)."""
    folder = folder_of(home, job)
    if folder is None:
        endpoint = job.endpoint()
        if endpoint is None:
            raise ControlPlaneUnreachable(
                f"it is not known where the log of job {job.name!r} is", hint="say where its broker is with --nats"
            )
        yield endpoint, True
        return
    with folder.control(READ, wait=0.3) as mine:
        if mine:
            with _for_a_moment(folder) as endpoint:
                yield endpoint, False
            return
    with contextlib.ExitStack() as stack:
        deadline = time.monotonic() + PATIENCE
        while folder.holder().startswith(READ):
            if stack.enter_context(folder.control(READ, wait=0.2)):
                yield stack.enter_context(_for_a_moment(folder)), False
                return
            if time.monotonic() > deadline:
                raise ControlPlaneUnreachable(f"the log of job {job.name!r} is being read by {folder.holder()}")
        live = folder.endpoint()
        if live is None:
            raise ControlPlaneUnreachable(
                f"the broker of {folder.path} is starting or ending", hint="try again in a moment"
            )
        yield live, True


@contextlib.contextmanager
def _for_a_moment(folder: ControlFolder) -> Iterator[Endpoint]:
    kept = folder.store / "port"
    before = kept.read_text() if kept.is_file() else ""
    broker = start_broker(folder, any_port=True)
    try:
        yield broker.endpoint
    finally:
        broker.stop()
        if before:  # nodes elsewhere may still look for the broker where it was
            kept.write_text(before)
