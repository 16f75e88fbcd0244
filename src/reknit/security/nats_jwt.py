"""Creates NATS nkeys (Ed25519) and signed version 2 JWTs. Only the broker verifies them."""

from __future__ import annotations

import base64
import binascii
import json
from typing import Any

# The prefix bytes of public keys, which encode to the letters O, A and U.
OPERATOR = 14 << 3
ACCOUNT = 0
USER = 20 << 3


class NKey:
    """A NATS key pair for an operator, account or user, derived from a 32-byte seed."""

    def __init__(self, kind: int, seed: bytes) -> None:
        # Imported lazily, because unsecured clusters do not need it.
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey  # noqa: PLC0415

        self._key = Ed25519PrivateKey.from_private_bytes(seed)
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
