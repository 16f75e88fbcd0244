"""The authority of a cluster: what it remembers, and the files that follow from that.

```
<home>/secure/authority.json     never leaves this machine
              keys/NAME.json     a key file for each holder; `control` is this machine's
              broker/            security.conf, broker.pem, authorities.pem: what a nats-server needs
```

Used like this: `with editing(folder) as authority: authority.add("lab", …)`; the files are written at the end.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from reknit.config.home import write_private
from reknit.events.subjects import valid_name
from reknit.runtime.atomic_file import make_directory
from reknit.runtime.errors import UsageError
from reknit.runtime.formatting import did_you_mean

from . import certificates
from .key_file import ALL_JOBS, BROKER_NAME, CONTROL, DAY, NODE_NAME, Credentials, Key, Role, derive, key_path
from .nats_jwt import ACCOUNT, OPERATOR, NKey
from .permissions import JOB_OF_USER, permissions

_SIGNS = {"service": ("service", "system", "agent", "worker"), "agent": ("agent", "worker"), "reader": ("reader",)}
_UNLIMITED = dict.fromkeys(("subs", "data", "payload"), -1)
_STATE = "authority.json"


class Holder(msgspec.Struct, kw_only=True):
    """Somebody who has a key; see `Key`."""

    role: Role
    job: str
    url: str
    days: int  # that it lasts from each rotation on
    expires: int


class Issuer(msgspec.Struct, kw_only=True):
    """What a rotation replaces."""

    certificate: str
    key: str
    seed: str  # of signing keys and of the gossip's secrets

    @classmethod
    def new(cls) -> Issuer:
        """Draw one."""
        certificate, key = certificates.new_authority()
        return cls(certificate=certificate, key=key, seed=secrets.token_hex(32))

    def signing(self, role: str, job: str) -> bytes:
        """Return the seed of the key that signs the users of a role and a job."""
        return derive(self.seed, f"users/{role}/{job}")


class Authority(msgspec.Struct, kw_only=True):
    """Content of authority.json."""

    seed: str  # of what stays: the broker's operator and accounts, under whose name the log is stored
    issuers: list[Issuer]  # two during a rotation, the old one first
    holders: dict[str, Holder] = {}

    def add(self, name: str, *, role: Role = "agent", job: str = ALL_JOBS, url: str = "", days: int = 365) -> None:
        """Give somebody a key, or the same one with another address or for longer."""
        if job != ALL_JOBS and valid_name(job, "job") and role == "service":
            raise UsageError("services serve all jobs of a broker", hint="leave out --job")
        known = self.holders.get(valid_name(name, "key"))
        if known is not None and (known.role, known.job) != (role, job):
            raise UsageError(
                f"there is a key {name!r} with other rights, and copies of it would keep them",
                hint=f"take another name, or revoke it first: reknit secure rotate --revoke {name}",
            )
        self.holders[name] = Holder(role=role, job=job, url=url, days=days, expires=int(time.time()) + days * DAY)

    def rotate(self, revoke: Sequence[str] = ()) -> None:
        """Begin a rotation: all but these get new credentials beside their old ones."""
        if len(self.issuers) > 1:
            raise UsageError("a rotation is under way", hint="copy the key files, then: reknit secure rotate --finish")
        others = sorted(self.holders.keys() - {CONTROL})
        for name in set(revoke):
            if name not in others:
                raise UsageError(f"there is no key {name!r} to revoke", hint=did_you_mean(name, others, "keys"))
            del self.holders[name]
        self.issuers.append(Issuer.new())
        for holder in self.holders.values():
            holder.expires = int(time.time()) + holder.days * DAY

    def finish(self) -> None:
        """End a rotation: the old credentials count no more."""
        if len(self.issuers) == 1:
            raise UsageError("no rotation is under way", hint="begin one: reknit secure rotate")
        del self.issuers[0]

    def key(self, name: str) -> Key:
        """Issue a holder's key."""
        holder = self.holders[name]
        trains = holder.role != "reader"

        def secret(seed: str) -> str:
            of_all = derive(seed, "jobs").hex()
            return "" if not trains else of_all if holder.job == ALL_JOBS else derive(of_all, holder.job).hex()

        host = NODE_NAME if trains else "reader.reknit.invalid"
        credentials = tuple(
            Credentials(
                authority=by.certificate,
                identity=certificates.issue(
                    by.certificate, by.key, name=name, job=holder.job, host=host, expires=holder.expires
                ),
                signing={role: by.signing(role, holder.job) for role in _SIGNS[holder.role]},
                gossip=secret(by.seed),
            )
            for by in self.issuers
        )
        return Key(
            name=name,
            role=holder.role,
            job=holder.job,
            url=holder.url,
            expires=holder.expires,
            account=self._account("REKNIT"),
            system_account=self._account("SYS"),
            secret=secret(self.seed),
            credentials=credentials,
        )

    def broker_files(self) -> dict[str, str]:
        """Return name -> content of what a nats-server needs in its working directory."""
        operator = NKey(OPERATOR, derive(self.seed, "operator"))
        scopes = {(role, holder.job) for holder in self.holders.values() for role in _SIGNS[holder.role]}
        system = {("system", ALL_JOBS)}
        storage = dict.fromkeys(("mem_storage", "disk_storage", "streams", "consumer"), -1)
        accounts = {
            self._account(name): operator.issue(
                self._account(name),
                name,
                type="account",
                limits={**_UNLIMITED, "conn": -1, "imports": -1, "exports": -1, "wildcards": True, **limits},
                signing_keys=[_scope(by, role, job) for by in self.issuers for role, job in sorted(roles)],
            )
            for name, roles, limits in (("REKNIT", scopes - system, storage), ("SYS", system, {}))
        }
        config = {
            "operator": operator.issue(operator.public, "reknit", type="operator"),
            "system_account": self._account("SYS"),
            "resolver": "MEMORY",
            "resolver_preload": accounts,
            "tls": {
                "cert_file": "broker.pem",
                "key_file": "broker.pem",
                "ca_file": "authorities.pem",
                "verify": True,
                "min_version": "1.3",
                "timeout": 5,
                # Our clients begin with TLS. Who waits to be greeted is told after a while that it is needed.
                "handshake_first": "500ms",
            },
        }
        by = self.issuers[0]  # which all know, also those whose new key has not reached them
        expires = int(time.time()) + certificates.MOST_DAYS * DAY
        return {
            "authorities.pem": "".join(one.certificate for one in self.issuers),
            "broker.pem": certificates.issue(
                by.certificate, by.key, name="broker", job=ALL_JOBS, host=BROKER_NAME, expires=expires
            ),
            "security.conf": "".join(f"{name}: {json.dumps(value, indent=1)}\n" for name, value in config.items()),
        }

    def _account(self, name: str) -> str:
        return NKey(ACCOUNT, derive(self.seed, f"account/{name}")).public


def _scope(by: Issuer, role: str, job: str) -> dict[str, Any]:
    """A signing key whose users have these permissions, whatever they claim."""
    say, hear = permissions(role, JOB_OF_USER if job == ALL_JOBS else job)
    return {
        "kind": "user_scope",
        "key": NKey(ACCOUNT, by.signing(role, job)).public,
        "role": f"{role}/{job}",
        "template": {"pub": {"allow": say}, "sub": {"allow": hear}, **_UNLIMITED},
    }


def read_authority(folder: Path) -> Authority:
    """Read the authority; a UsageError if there is none."""
    try:
        return msgspec.json.decode((folder / _STATE).read_bytes(), type=Authority)
    except FileNotFoundError:
        hint = "`reknit secure init` makes one; keys are made on the machine where that was run"
        raise UsageError(f"there is no authority in {folder}", hint=hint) from None
    except (OSError, ValueError) as error:
        raise UsageError(f"{folder / _STATE} cannot be read: {error}", hint="put a backup in its place") from None


def create(folder: Path) -> None:
    """Make an authority and this machine's key; one that is there stays."""
    for place in (folder / "keys", folder / "broker"):
        make_directory(place, 0o700)
    with _locked(folder):
        if not (folder / _STATE).exists():
            made = Authority(seed=secrets.token_hex(32), issuers=[Issuer.new()])
            made.add(CONTROL, role="service", days=certificates.MOST_DAYS)
            write_private(folder / _STATE, msgspec.json.encode(made))
    with editing(folder):
        pass


@contextlib.contextmanager
def editing(folder: Path) -> Iterator[Authority]:
    """Change the authority, one process at a time; then all files are written, also those that a crash had left out."""
    read_authority(folder)
    with _locked(folder):
        authority = read_authority(folder)
        before = set(authority.holders)
        yield authority
        write_private(folder / _STATE, msgspec.json.encode(authority))
        for name, text in authority.broker_files().items():
            write_private(folder / "broker" / name, text.encode())
        for name in authority.holders:
            write_private(key_path(folder, name), msgspec.json.format(msgspec.json.encode(authority.key(name))))
        for name in before - authority.holders.keys():
            key_path(folder, name).unlink(missing_ok=True)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    with os.fdopen(os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600), "wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
