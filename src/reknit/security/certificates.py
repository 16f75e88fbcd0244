"""Creates the X.509 certificates of a cluster's authority and members, in PEM format."""

from __future__ import annotations

import secrets
import time
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .key_file import DAY

MAX_DAYS = 3650


def new_authority() -> tuple[str, str]:
    """Create a certificate authority, and return its certificate and private key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME, f"reknit authority {secrets.token_hex(4)}")]
    )
    # The authority must outlive certificates that it issues later for up to `MAX_DAYS`.
    draft = _draft(name, name, key, int(time.time()) + 2 * MAX_DAYS * DAY)
    draft = draft.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return _pem(draft, key, signer=key)


def issue(
    authority: str, authority_key: str, *, name: str, job: str, host: str, expires: int
) -> str:
    """Issue a certificate for `host`, and return it followed by its new private key."""
    signer = serialization.load_pem_private_key(authority_key.encode(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())

    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, name),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, job),
        ]
    )
    uses = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH])
    draft = (
        _draft(subject, x509.load_pem_x509_certificate(authority.encode()).subject, key, expires)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        .add_extension(uses, critical=False)
    )
    return "".join(_pem(draft, key, signer))


def _draft(
    name: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, expires: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder(issuer, name, key.public_key(), x509.random_serial_number())
        # Allow for clock skew.
        .not_valid_before(datetime.fromtimestamp(min(time.time(), expires) - DAY, UTC))
        .not_valid_after(datetime.fromtimestamp(expires, UTC))
    )


def _pem(
    draft: x509.CertificateBuilder,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
) -> tuple[str, str]:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return draft.sign(signer, hashes.SHA256()).public_bytes(pem).decode(), private.decode()
