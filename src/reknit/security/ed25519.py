"""Creates the keys with which nodes and brokers identify each other."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reknit._utils.errors import UsageError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey


def ed25519_key(seed: bytes) -> Ed25519PrivateKey:
    """Return the private key of a seed, or raise `UsageError` if OpenSSL lacks the algorithm."""
    # A job on the loopback interface does not pay for these imports.
    from cryptography.exceptions import UnsupportedAlgorithm  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ed25519  # noqa: PLC0415

    try:
        return ed25519.Ed25519PrivateKey.from_private_bytes(seed)
    except UnsupportedAlgorithm as error:
        raise UsageError(
            "connections between machines need Ed25519, which this OpenSSL lacks, as in FIPS mode",
            hint="use a Python environment and a container whose OpenSSL is not in FIPS mode",
        ) from error
