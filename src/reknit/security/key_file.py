"""A key file: all that a machine needs to get into a secured cluster.

Processes are told its path, never its content, and `read_key(path)` for each new connection: so it can be replaced
under a running job.
"""

from __future__ import annotations

import functools
import hmac
import os
import ssl
import time
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from reknit.runtime.errors import MALFORMED, Unauthorized, UsageError

Role = Literal["service", "agent", "reader"]
"""Of a key. That of an agent also lets its workers in, as workers."""
ALL_JOBS = "*"
CONTROL = "control"  # name of the key of the machine that has the authority
BROKER_NAME = "broker.reknit.invalid"
"""What the broker's certificate says in place of an address, which may change. No other certificate says it."""
NODE_NAME = "node.reknit.invalid"
"""The same for all who may link to workers; not for readers."""
RENEW = "`reknit secure rotate` makes new keys, on the machine where `reknit secure init` was run"
DAY = 86_400
_WARN_DAYS = 30
_LARGEST = 1 << 16

_last_read: dict[str, Key] = {}


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """What one certificate authority has issued to one holder; a rotation replaces all of it."""

    authority: str  # its certificate, PEM
    identity: str  # the holder's certificate and private key, PEM
    signing: dict[str, Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]]
    """Role -> seed of the key that signs NATS users of that role; the broker knows what those may do."""
    gossip: str  # see `Key.for_job`

    def __repr__(self) -> str:
        return "Credentials(…)"


class Key(msgspec.Struct, frozen=True, kw_only=True):
    """Content of a key file."""

    name: str
    role: Role
    job: str  # the only one that it is good for, or `ALL_JOBS`
    url: str  # of the broker
    expires: Annotated[int, msgspec.Meta(ge=0, lt=1 << 36)]  # seconds since the epoch, as its certificates say
    account: str  # public keys of the broker's two accounts
    system_account: str
    secret: str  # see `for_job`
    credentials: Annotated[tuple[Credentials, ...], msgspec.Meta(min_length=1, max_length=2)]
    """During a rotation the old ones, then the new ones."""

    def __repr__(self) -> str:
        return f"Key({self.name!r})"

    def for_job(self, secret: str, job: str) -> str:
        """Return a job's part of one of this key's secrets; a key for one job holds no more than that part."""
        return derive(secret, job).hex() if self.job == ALL_JOBS else secret

    def check(self, job: str = ALL_JOBS) -> str:
        """Raise Unauthorized where others would refuse this key, in better words; return a warning, or ""."""
        if self.expires < time.time():
            raise Unauthorized(f"the key {self.name!r} has expired on {day_of(self.expires)}", hint=RENEW)
        if ALL_JOBS not in (job, self.job) and job != self.job:
            raise Unauthorized(
                f"the key {self.name!r} is for job {self.job!r}, not for {job!r}",
                hint=f"say --job {self.job}, or have one made: reknit secure node NAME --job {job}",
            )
        soon = self.expires < time.time() + _WARN_DAYS * DAY
        return f"the key {self.name!r} expires on {day_of(self.expires)}: {RENEW}" if soon else ""


def key_path(folder: Path, name: str = CONTROL) -> Path:
    """Return where an authority's folder has a key."""
    return folder / "keys" / f"{name}.json"


def day_of(seconds: int) -> str:
    """Return the date, in UTC."""
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def derive(secret: str, purpose: str) -> bytes:
    """Return 32 bytes that tell nothing of the secret, nor of those for another purpose."""
    return hmac.digest(secret.encode(), purpose.encode(), "sha256")


def read_key(path: str) -> Key:
    """Read a key file; while it is being copied over, what it held before. UsageError: it never held a key."""
    try:
        with Path(path).open("rb") as file:
            key = msgspec.json.decode(file.read(_LARGEST), type=Key)
        for one in key.credentials:
            tls_context(one.identity, one.authority)
        _last_read[path] = key
    except (OSError, *MALFORMED) as error:
        if path not in _last_read:
            raise UsageError(
                f"the key file {path} cannot be read: {getattr(error, 'strerror', error)}",
                hint="`reknit secure node NAME` makes one, on the broker's machine; copy it here and give it to --nats",
            ) from None
    return _last_read[path]


def broker_context(path: str) -> ssl.SSLContext:
    """Return the context in which the holder of a key file speaks to the broker."""
    known = read_key(path).credentials
    return tls_context(known[-1].identity, "".join(one.authority for one in known))


@functools.lru_cache(maxsize=16)
def tls_context(identity: str, authorities: str, *, server: bool = False) -> ssl.SSLContext:
    """Return a context for TLS 1.3 in which both sides show a certificate, and only these authorities count (PEM)."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=authorities)
    if server:
        context.num_tickets = 0  # a session that is resumed shows no certificate
    with os.fdopen(os.memfd_create("reknit-key"), "wb", buffering=0) as file:  # `ssl` takes keys from files only
        file.write(identity.encode())
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")  # never asked for at a terminal
    return context
