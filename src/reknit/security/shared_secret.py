"""Derives a job's keys from the secret that its nodes share, so that TLS needs no setup.

```
shared secret -> the job's secret      -> the certificate of the links between peers
              -> the broker's password -> the broker's certificate
```

The shared secret stays in the launcher. Each value derived from it opens only one job.
"""

from __future__ import annotations

import functools
import hmac
import os
import re
import string
from datetime import UTC, datetime
from typing import NamedTuple

from reknit._utils.errors import UsageError
from reknit.security.ed25519 import ed25519_key

from .key_file import ALL_JOBS, BROKER_NAME

# Marks the password of a broker whose certificate is derived from that password. Even a client that
# has only a URL then knows that it must authenticate the broker first.
TLS_PASSWORD_PREFIX = "reknit-tls-"  # noqa: S105

_MIN_LENGTH = 16
_MIN_DISTINCT_CHARACTERS = 6
# A secret with one of these words is a placeholder, unless enough other characters accompany it.
_PLACEHOLDER_WORDS = re.compile(
    r"your.?(\w+.)?secret|(change|replace).?(me|this)|placeholder|password", re.IGNORECASE
)
_MIN_LENGTH_BESIDE_PLACEHOLDER = 32
_PUBLIC_TEXT = re.compile(
    r"^#[ \t].*|.*: (command )?not found$"  # A comment, or the error of a missing command.
    r"|.*openssl rand.*|^<.*>$|^\$\{?\w*SECRET.*",  # A command or variable that was not expanded.
    re.IGNORECASE | re.MULTILINE,
)
_SEQUENCES = "1234567890", "0123456789abcdef", string.ascii_lowercase, "qwertyuiopasdfghjklzxcvbnm"


class Certificate(NamedTuple):
    """A self-signed certificate in PEM format, under the names that `Credentials` uses."""

    authority: str  # The certificate alone.
    identity: str  # The certificate and its private key.

    def __repr__(self) -> str:
        return "Certificate(…)"


def check_strength(secret: str) -> None:
    """Raise `UsageError` for a guessable secret. A certificate lets anyone test guesses offline."""
    secret = _PUBLIC_TEXT.sub("", secret).strip()
    remainder, placeholders = _PLACEHOLDER_WORDS.subn("", secret)
    if not secret or (placeholders and len(remainder) < _MIN_LENGTH_BESIDE_PLACEHOLDER):
        problem = "is a placeholder"
    elif len(secret) < _MIN_LENGTH:
        problem = f"has fewer than {_MIN_LENGTH} characters"
    elif len(set(secret)) < _MIN_DISTINCT_CHARACTERS:
        problem = "only repeats a few characters"
    elif any(secret.lower() in sequence * len(secret) for sequence in _SEQUENCES):
        problem = "is a sequence of digits, letters or keys"
    else:
        return
    raise UsageError(
        f"the secret {problem}, so anyone on the network could guess it and control the job",
        hint="generate one with `openssl rand -hex 32`, and use it on every node, as REKNIT_SECRET "
        "or in --secret-file",
    )


def derive(secret: str, job: str, purpose: str) -> str:
    """Derive a secret for one job and purpose from the nodes' shared secret."""
    return hmac.digest(os.fsencode(secret), f"{job}/{purpose}".encode(), "sha256").hex()


@functools.cache
def derive_certificate(secret: str, host: str) -> Certificate:
    """Return the certificate for the name `host` that every holder of `secret` derives.

    Ed25519 signatures are deterministic, so all holders get the same bytes.
    """
    # A job on the loopback interface does not pay for these imports.
    from cryptography import x509  # noqa: PLC0415
    from cryptography.hazmat.primitives import serialization  # noqa: PLC0415

    key = ed25519_key(bytes.fromhex(derive(secret, host, "certificate")))
    name = x509.Name.from_rfc4514_string(f"CN={host},OU={ALL_JOBS}")
    draft = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        # No clock is so wrong that it rejects these dates.
        not_valid_before=datetime(1950, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, tzinfo=UTC),
    ).add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    pem = serialization.Encoding.PEM
    public = draft.sign(key, None).public_bytes(pem)
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return Certificate(public.decode(), (public + private).decode())


def broker_certificate(password: str) -> str:
    """Return the certificate of the broker with this password, or "" if the password names none."""
    if not password.startswith(TLS_PASSWORD_PREFIX):
        return ""
    return derive_certificate(password, BROKER_NAME).authority
