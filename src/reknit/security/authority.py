"""The certificate authority of a secured cluster, and the files that are generated from its state.

```
<state directory>/secure/
    authority.json     the authority's secrets, which never leave this machine
    keys/NAME.json     one credentials file per holder; `control` belongs to this machine
    broker/            security.conf, broker.pem and authorities.pem, for nats-server
```

Modify the authority inside `with editing(directory) as authority:`. All files are rewritten when
the block exits.
"""

from __future__ import annotations

import contextlib
import json
import math
import secrets
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from reknit._utils.atomic_file import make_directory
from reknit._utils.errors import UsageError
from reknit._utils.file_locks import locked
from reknit._utils.formats import FIRST_FORMAT, check_format, decode_stored
from reknit._utils.formatting import did_you_mean
from reknit.config.home import write_private
from reknit.events.subjects import valid_name

from .key_file import (
    ACCOUNT,
    ALL_JOBS,
    BROKER_NAME,
    CONTROL,
    DAY,
    MAX_DAYS,
    NODE_NAME,
    OPERATOR,
    Credentials,
    Key,
    NKey,
    Role,
    derive,
    key_path,
)
from .permissions import JOB_OF_USER, BrokerRole, permissions

# Maps the role of a credentials file to the roles with which its holder may connect.
_SIGNABLE_ROLES: dict[Role, tuple[BrokerRole, ...]] = {
    "service": ("service", "system", "agent", "worker"),
    "agent": ("agent", "worker"),
    "reader": ("reader",),
}
# In a NATS JWT, -1 means no limit.
_UNLIMITED = dict.fromkeys(("subs", "data", "payload"), -1)
_ACCOUNT_LIMITS = {**_UNLIMITED, "conn": -1, "imports": -1, "exports": -1, "wildcards": True}
_STORAGE_LIMITS = dict.fromkeys(("mem_storage", "disk_storage", "streams", "consumer"), -1)
_STATE_FILE = "authority.json"


class CredentialsHolder(msgspec.Struct, kw_only=True):
    """A machine or user to which a credentials file is issued. See `Key` for the fields."""

    role: Role
    job: str
    url: str
    days: int  # Validity period, which restarts at each rotation.
    expires: int


class Issuer(msgspec.Struct, kw_only=True):
    """A CA certificate and its secrets, all of which a key rotation replaces."""

    certificate: str
    key: str
    seed: str  # Secret from which the signing keys and the gossip secrets are derived.

    @classmethod
    def new(cls) -> Issuer:
        """Generate a new CA certificate with a random private key and seed."""
        name = x509.Name.from_rfc4514_string(f"CN=reknit authority {secrets.token_hex(4)}")
        draft = x509.CertificateBuilder(issuer_name=name, subject_name=name).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        )
        # The authority must outlive certificates that it issues later for up to `MAX_DAYS`.
        certificate, key = _certify_new_key(draft, _in_days(2 * MAX_DAYS), signer=None)
        return cls(certificate=certificate, key=key, seed=secrets.token_hex(32))

    def issue(self, name: str, job: str, host: str, expires: int) -> str:
        """Return a certificate for `host`, followed by its new private key."""
        issuer = x509.load_pem_x509_certificate(self.certificate.encode()).subject
        subject = [
            x509.NameAttribute(NameOID.COMMON_NAME, name),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, job),
        ]
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        draft = (
            x509.CertificateBuilder(issuer, x509.Name(subject))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        )
        signer = load_pem_private_key(self.key.encode(), None)
        assert isinstance(signer, ec.EllipticCurvePrivateKey)
        return "".join(_certify_new_key(draft, expires, signer))

    def signing(self, role: str, job: str) -> bytes:
        """Return the seed of the key that signs NATS users for the given role and job."""
        return derive(self.seed, f"users/{role}/{job}")

    def scope(self, role: BrokerRole, job: str) -> dict[str, Any]:
        """Describe that key, which imposes the role's permissions on the users that it signs."""
        publish, subscribe = permissions(role, JOB_OF_USER if job == ALL_JOBS else job)
        return {
            "kind": "user_scope",
            "key": NKey(ACCOUNT, self.signing(role, job)).public,
            "role": f"{role}/{job}",
            "template": {"pub": {"allow": publish}, "sub": {"allow": subscribe}, **_UNLIMITED},
        }


def _certify_new_key(
    draft: x509.CertificateBuilder, expires: int, signer: ec.EllipticCurvePrivateKey | None
) -> tuple[str, str]:
    """Return a certificate and its private key as PEM. Without a signer, it is self-signed."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        draft.public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # Allow for clock skew.
        .not_valid_before(datetime.fromtimestamp(min(time.time(), expires) - DAY, UTC))
        .not_valid_after(datetime.fromtimestamp(expires, UTC))
        .sign(signer or key, hashes.SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM).decode(), private.decode()


def _in_days(days: int) -> int:
    return int(time.time()) + DAY * days


class Authority(msgspec.Struct, kw_only=True):
    """The state of the cluster's certificate authority, as stored in `authority.json`."""

    # Secret from which the NATS operator and account keys and the job secrets are derived. It is
    # never rotated, because the account owns the event log and running jobs use their secrets.
    seed: str
    # One issuer, or the old and the new one during a rotation.
    issuers: list[Issuer]
    holders: dict[str, CredentialsHolder] = {}
    format: int = FIRST_FORMAT

    def add(
        self,
        name: str,
        *,
        role: Role = "agent",
        job: str = ALL_JOBS,
        url: str = "",
        days: int = 365,
    ) -> None:
        """Register credentials for a machine or user.

        If `name` is already registered, update its URL and expiry.
        """
        if job != ALL_JOBS:
            valid_name(job, "job")
            if role == "service":
                raise UsageError(
                    "service credentials cannot be restricted to one job", hint="omit --job"
                )

        existing = self.holders.get(valid_name(name, "key"))
        if existing is not None and (existing.role, existing.job) != (role, job):
            raise UsageError(
                f"credentials named {name!r} already exist with different permissions, and the "
                "existing files would keep those permissions",
                hint=(
                    "choose another name, or revoke them first: reknit secure rotate --revoke "
                    f"{name}"
                ),
            )

        self.holders[name] = CredentialsHolder(
            role=role, job=job, url=url, days=days, expires=_in_days(days)
        )

    def rotate(self, revoke: Sequence[str] = ()) -> None:
        """Start a key rotation, in which new credentials are issued and the old ones remain valid.

        The machines or users named in `revoke` receive no new credentials.
        """
        if len(self.issuers) > 1:
            raise UsageError(
                "a key rotation is already in progress",
                hint=(
                    "distribute the new credentials files, then run: reknit secure rotate --finish"
                ),
            )

        revocable = sorted(self.holders.keys() - {CONTROL})
        for name in set(revoke):
            if name == CONTROL:
                raise UsageError(
                    f"cannot revoke {name!r}: this machine needs these credentials",
                    hint="a rotation without --revoke also replaces them",
                )
            if name not in revocable:
                raise UsageError(
                    f"cannot revoke {name!r}: no credentials have that name",
                    hint=did_you_mean(name, revocable, "keys"),
                )
            del self.holders[name]

        self.issuers.append(Issuer.new())
        for holder in self.holders.values():
            holder.expires = _in_days(holder.days)

    def finish(self) -> None:
        """Finish a key rotation, which invalidates the old credentials.

        This covers the certificates, signing keys and gossip secrets. A revoked holder still knows
        the job secret, but workers also require a valid certificate.
        """
        if len(self.issuers) == 1:
            raise UsageError(
                "no key rotation is in progress", hint="start one with: reknit secure rotate"
            )
        del self.issuers[0]

    def key(self, name: str) -> Key:
        """Generate the contents of the credentials file for the machine or user `name`."""
        holder = self.holders[name]
        host = "reader.reknit.invalid" if holder.role == "reader" else NODE_NAME
        credentials = tuple(
            Credentials(
                authority=issuer.certificate,
                identity=issuer.issue(name, holder.job, host, holder.expires),
                signing={
                    role: issuer.signing(role, holder.job) for role in _SIGNABLE_ROLES[holder.role]
                },
                gossip=_holder_secret(holder, issuer.seed),
            )
            for issuer in self.issuers
        )
        return Key(
            name=name,
            role=holder.role,
            job=holder.job,
            url=holder.url,
            expires=holder.expires,
            account=self._account("REKNIT"),
            system_account=self._account("SYS"),
            secret=_holder_secret(holder, self.seed),  # A rotation does not change it.
            credentials=credentials,
        )

    def broker_files(self) -> dict[str, str]:
        """Return the names and contents of the files that nats-server needs."""
        operator = NKey(OPERATOR, derive(self.seed, "operator"))
        config = {
            "operator": operator.issue(operator.public, "reknit", type="operator"),
            "system_account": self._account("SYS"),
            "resolver": "MEMORY",
            "resolver_preload": self._account_jwts(operator),
            "tls": {
                "cert_file": "broker.pem",
                "key_file": "broker.pem",
                "ca_file": "authorities.pem",
                "verify": True,
                "min_version": "1.3",
                "timeout": 5,
                # reknit's clients start with the TLS handshake. After this delay, other clients get
                # a plaintext INFO message that states that TLS is required.
                "handshake_first": "500ms",
            },
        }

        # The old issuer is also trusted by holders whose new file has not arrived yet.
        identity = self.issuers[0].issue("broker", ALL_JOBS, BROKER_NAME, _in_days(MAX_DAYS))
        return {
            "authorities.pem": "".join(trusted.certificate for trusted in self.issuers),
            "broker.pem": identity,
            "security.conf": "".join(
                f"{name}: {json.dumps(value, indent=1)}\n" for name, value in config.items()
            ),
        }

    def _account_jwts(self, operator: NKey) -> dict[str, str]:
        """Return the JWTs of reknit's account and of the system account, by public key."""
        scopes: set[tuple[BrokerRole, str]] = set()
        for holder in self.holders.values():
            scopes.update((role, holder.job) for role in _SIGNABLE_ROLES[holder.role])
        system_scopes: set[tuple[BrokerRole, str]] = {("system", ALL_JOBS)}

        accounts = (
            ("REKNIT", scopes - system_scopes, _ACCOUNT_LIMITS | _STORAGE_LIMITS),
            ("SYS", system_scopes, _ACCOUNT_LIMITS),
        )
        jwts = {}
        for name, account_scopes, limits in accounts:
            signing_keys = [
                issuer.scope(*scope) for issuer in self.issuers for scope in sorted(account_scopes)
            ]
            public_key = self._account(name)
            jwts[public_key] = operator.issue(
                public_key, name, type="account", limits=limits, signing_keys=signing_keys
            )
        return jwts

    def _account(self, name: str) -> str:
        return NKey(ACCOUNT, derive(self.seed, f"account/{name}")).public


def _holder_secret(holder: CredentialsHolder, seed: str) -> str:
    """Derive the secret of the holder's job, or the root secret of all jobs. Readers get none."""
    if holder.role == "reader":
        return ""
    root_secret = derive(seed, "jobs").hex()
    if holder.job == ALL_JOBS:
        return root_secret
    return derive(root_secret, holder.job).hex()


def read_authority(directory: Path) -> Authority:
    """Load the certificate authority from a directory.

    Raise `UsageError` if it is missing or unreadable.
    """
    file = directory / _STATE_FILE
    try:
        return decode_stored(file.read_bytes(), file, Authority)
    except FileNotFoundError:
        hint = (
            "create one with `reknit secure init`, or run this command on the machine where that "
            "was done"
        )
        raise UsageError(f"no certificate authority found in {directory}", hint=hint) from None
    except (OSError, ValueError) as error:
        raise UsageError(
            f"failed to read {file}: {error}",
            hint="restore the file from a backup",
        ) from None


def create(directory: Path) -> None:
    """Create a certificate authority and this machine's credentials file.

    An existing authority is kept.
    """
    for path in (directory / "keys", directory / "broker"):
        make_directory(path, 0o700)
    with locked(directory / "lock", math.inf):
        if not (directory / _STATE_FILE).exists():
            created = Authority(seed=secrets.token_hex(32), issuers=[Issuer.new()])
            created.add(CONTROL, role="service", days=MAX_DAYS)
            write_private(directory / _STATE_FILE, msgspec.json.encode(created))
    with editing(directory):
        pass  # Leaving the block generates the files.


def update_permissions(directory: Path) -> None:
    """Let the broker accept the events of this version, if an earlier one has written its files.

    A directory that has no authority, or that is read-only, stays as it is.
    """
    with contextlib.suppress(UsageError, OSError), locked(directory / "lock", math.inf):
        text = read_authority(directory).broker_files()["security.conf"]
        write_private(directory / "broker" / "security.conf", text.encode())


@contextlib.contextmanager
def editing(directory: Path) -> Iterator[Authority]:
    """Lock and yield the certificate authority for editing.

    On exit, save it and regenerate all credentials files.
    """
    read_authority(directory)  # Report a missing authority before creating the lock file.
    with locked(directory / "lock", math.inf):
        authority = read_authority(directory)
        before = set(authority.holders)
        for file in (key_path(directory, name) for name in before):
            with contextlib.suppress(OSError):  # A missing file is regenerated.
                check_format(file.read_bytes(), file)
        yield authority

        write_private(directory / _STATE_FILE, msgspec.json.encode(authority))
        for name, text in authority.broker_files().items():
            write_private(directory / "broker" / name, text.encode())
        for name in authority.holders:
            contents = msgspec.json.format(msgspec.json.encode(authority.key(name)))
            write_private(key_path(directory, name), contents)
        for name in before - authority.holders.keys():
            key_path(directory, name).unlink(missing_ok=True)
