"""The credentials file, which has everything that a machine needs to join a secured cluster.

Processes receive the file's path, never its contents, and call `read_key` for each new connection.
The file can therefore be replaced while a job is running.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import functools
import hmac
import json
import os
import ssl
import time
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from reknit._utils import memfd
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import MALFORMED, Unauthorized, UsageError
from reknit._utils.formats import FIRST_FORMAT, decode_stored
from reknit.config.text_files import read_text
from reknit.security.ed25519 import ed25519_key

# The role of a credentials file. The `agent` role also lets the node's workers connect with the
# worker role.
Role = Literal["service", "agent", "reader"]
ALL_JOBS = "*"
# Name of the credentials of the machine that hosts the certificate authority.
CONTROL = "control"
# The fixed host name in the broker's TLS certificate. Clients verify it instead of the address,
# which may change.
BROKER_NAME = "broker.reknit.invalid"
# The host name in the TLS certificates of nodes that may connect to workers. Read-only credentials
# do not have it.
NODE_NAME = "node.reknit.invalid"
RENEWAL_HINT = (
    "renew the credentials with `reknit secure rotate` on the machine where `reknit secure init` "
    "was run"
)
# The prefix bytes of an `NKey`, which encode to the letters O, A and U.
OPERATOR = 14 << 3
ACCOUNT = 0
USER = 20 << 3

DAY = 86_400
MAX_DAYS = 3650  # The longest validity of a certificate.
_WARN_DAYS = 30
# Seconds to wait for a reread. This is short, because the waiting event loop also sends heartbeats.
_REREAD_TIMEOUT = 0.25

# The last valid contents of each credentials file, by path.
_last_read: dict[str, Key] = {}
_reload_queue = BackgroundWriter("credentials")


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """The TLS certificates and signing keys that were issued to one machine or user."""

    # The CA certificate, in PEM format.
    authority: str
    # The holder's certificate and private key, in PEM format.
    identity: str
    # Maps each role to the seed of the key that signs its NATS users. The broker enforces the
    # role's permissions.
    signing: dict[str, Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]]
    # Secret for the gossip protocol. See `Key.for_job`.
    gossip: str

    def __repr__(self) -> str:
        return "Credentials(…)"


class Key(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a credentials file."""

    name: str
    role: Role
    # The only job that the credentials are valid for, or `ALL_JOBS`.
    job: str
    # The broker's URL.
    url: str
    # Expiry of the certificates, as Unix time.
    expires: Annotated[int, msgspec.Meta(ge=0, lt=1 << 36)]
    # Public key of the broker's reknit account.
    account: str
    system_account: str
    # Secret from which each job's secret is derived. See `for_job`.
    secret: str
    # The current credentials. During a key rotation, this holds the old credentials followed by the
    # new ones.
    credentials: Annotated[tuple[Credentials, ...], msgspec.Meta(min_length=1, max_length=2)]
    format: int = FIRST_FORMAT

    def __repr__(self) -> str:
        return f"Key({self.name!r})"

    def for_job(self, secret: str, job: str) -> str:
        """Derive a job's secret from a `secret` in this credentials file.

        If the file is restricted to one job, `secret` is already specific to that job and is
        returned unchanged.
        """
        return derive(secret, job).hex() if self.job == ALL_JOBS else secret

    def check(self, job: str = ALL_JOBS) -> str:
        """Validate the credentials for a job. Return a warning if they expire soon, or else "".

        Raises:
            Unauthorized: If the credentials have expired or belong to a different job.
        """
        if self.expires < time.time():
            raise Unauthorized(
                f"the credentials file for {self.name!r} expired on {format_date(self.expires)}",
                hint=RENEWAL_HINT,
            )
        if ALL_JOBS not in (job, self.job) and job != self.job:
            raise Unauthorized(
                f"the credentials file for {self.name!r} is valid for job {self.job!r}, not for "
                f"{job!r}",
                hint=(
                    f"pass --job {self.job}, or create credentials for this job: reknit secure "
                    f"node NAME --job {job}"
                ),
            )

        if self.expires >= time.time() + _WARN_DAYS * DAY:
            return ""
        date = format_date(self.expires)
        return f"the credentials file for {self.name!r} expires on {date}: {RENEWAL_HINT}"


class NKey:
    """The Ed25519 keys of a NATS operator, account or user. Only the broker verifies its JWTs."""

    def __init__(self, kind: int, seed: bytes) -> None:
        self._key = ed25519_key(seed)
        raw = bytes([kind]) + self._key.public_key().public_bytes_raw()
        checksum = binascii.crc_hqx(raw, 0).to_bytes(2, "little")
        self.public = base64.b32encode(raw + checksum).decode()

    def sign(self, text: str) -> str:
        """Return the base64url-encoded signature of `text`."""
        return _base64(self._key.sign(text.encode()))

    def issue(self, subject: str, name: str, **claims: Any) -> str:
        """Return a signed JWT with the given claims about the public key `subject`."""
        body = {"iss": self.public, "sub": subject, "name": name, "nats": {**claims, "version": 2}}
        parts = ({"typ": "JWT", "alg": "ed25519-nkey"}, body)
        signed = ".".join(_base64(json.dumps(part).encode()) for part in parts)
        return f"{signed}.{self.sign(signed)}"


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def key_path(directory: Path, name: str = CONTROL) -> Path:
    """Return the path of a credentials file in the certificate authority's directory."""
    return directory / "keys" / f"{name}.json"


def format_date(seconds: int) -> str:
    """Format a Unix time as a UTC date."""
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def derive(secret: str, purpose: str) -> bytes:
    """Derive an independent 32-byte key for `purpose` from a secret, using HMAC-SHA256."""
    return hmac.digest(secret.encode(), purpose.encode(), "sha256")


def read_key(path: str, *, wait: bool = True) -> Key:
    """Read a credentials file.

    If it is unreadable or its file system is slow, return its last valid contents.

    Args:
        path: The credentials file.
        wait: Whether to wait briefly for a file that was read before. If False, a later call
            returns its new contents.

    Raises:
        UsageError: If this process has never read valid credentials from the path.
    """
    if path not in _last_read:
        _load(path)
    elif _reload_queue.blocked_seconds < _REREAD_TIMEOUT:
        _reload_queue.offer(lambda: _reload(path))
        if wait:
            _reload_queue.flush(_REREAD_TIMEOUT)
    return _last_read[path]


def _reload(path: str) -> None:
    with contextlib.suppress(UsageError):  # The last valid contents remain in use.
        _load(path)


def _load(path: str) -> None:
    """Validate a file and store it in `_last_read`, or raise `UsageError`."""
    hint = (
        "create one with `reknit secure node NAME` on the broker's machine, copy it here and pass "
        "it to --nats"
    )
    try:
        data = read_text(Path(path), "the credentials file", hint).encode()
        key = decode_stored(data, path, Key)
        for credentials in key.credentials:
            tls_context(credentials.identity, credentials.authority)
        _last_read[path] = key
    except (OSError, *MALFORMED) as error:
        raise UsageError(
            f"failed to read the credentials file {path}: {getattr(error, 'strerror', error)}",
            hint=hint,
        ) from None


def broker_context(path: str) -> ssl.SSLContext:
    """Return the TLS context for connecting to the broker with the given credentials file."""
    key = read_key(path)
    authorities = "".join(credentials.authority for credentials in key.credentials)
    return tls_context(key.credentials[-1].identity, authorities)


@functools.lru_cache(maxsize=16)
def tls_context(identity: str, authorities: str, *, server: bool = False) -> ssl.SSLContext:
    """Return a TLS 1.3 context that trusts only the given CA certificates.

    Both arguments are PEM text. A client that logs in with a password has an empty `identity`.
    """
    protocol = ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=authorities)
    if server:
        context.num_tickets = 0  # A resumed session would skip certificate verification.
    if not identity:
        return context

    # `ssl` loads keys only from files.
    with os.fdopen(memfd.create("reknit-key"), "wb", buffering=0) as file:
        file.write(identity.encode())
        # Never prompt for a password.
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
    return context
