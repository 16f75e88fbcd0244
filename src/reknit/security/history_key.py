"""Encrypts the messages and the output in a job's stored history. See docs/design/security.md."""

from __future__ import annotations

import os
import secrets

from cryptography.exceptions import InvalidTag

_KEY_BYTES = 32
_NONCE_BYTES = 12  # Random nonces are safe for 2**32 messages, and a job writes 2**18 per month.


class HistoryKey:
    """An AES-256-GCM key that is derived from a job's secret."""

    def __init__(self, job_secret: str) -> None:
        # A job without a stored history does not pay for these imports.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        derivation = HKDF(SHA256(), _KEY_BYTES, salt=None, info=b"reknit history")
        self._cipher = AESGCM(derivation.derive(os.fsencode(job_secret)))

    def encrypt(self, data: bytes, context: bytes) -> bytes:
        """Return a ciphertext that is valid only together with the unencrypted `context`."""
        nonce = secrets.token_bytes(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, data, context)

    def decrypt(self, data: bytes, context: bytes) -> bytes | None:
        """Return the plaintext, or None if it has another key or has been modified."""
        try:
            return self._cipher.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], context)
        except (InvalidTag, ValueError):
            return None
