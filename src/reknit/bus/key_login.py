"""Authenticates to a secured broker with mutual TLS and a NATS user JWT for one role and job."""

from __future__ import annotations

import secrets
import ssl
from typing import Any, NamedTuple

import nats.errors

from reknit._utils.errors import Unauthorized
from reknit.config.child_process_env import Endpoint
from reknit.security.key_file import ACCOUNT, USER, NKey, broker_context, read_key

from ._compat import TlsClient

NO_KEY = (
    "the broker requires a credentials file and none was given, or its certificate is not trusted"
)
OTHER_KEY = "the credentials file belongs to a different cluster or was replaced by a key rotation"
HINT = (
    "pass a credentials file to --nats; create one with `reknit secure node NAME` on the "
    "broker's machine"
)


class KeyLogin:
    """Authenticates one connection to a secured broker as a temporary NATS user.

    The credentials file is reread on every reconnect.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        key = read_key(endpoint.key)
        key.check(endpoint.job)
        self.role = endpoint.role or key.role
        if self.role not in key.credentials[-1].signing:
            raise Unauthorized(
                f"the credentials file for {key.name!r} has the role {key.role}, but {self.role} "
                "is required",
                hint=HINT,
            )

        self._endpoint = endpoint
        self._user = NKey(USER, secrets.token_bytes(32))
        # Only this user may subscribe to subjects under this prefix.
        self.inbox = f"_INBOX.{self._user.public}"

    def client(self) -> TlsClient:
        """Return an unconnected nats-py client that uses the credentials file's certificate."""
        return TlsClient(lambda: broker_context(self._endpoint.key))

    def options(self) -> dict[str, Any]:
        """Return the TLS and authentication arguments for `Client.connect`."""
        return {
            "tls_handshake_first": True,  # Prevents a man-in-the-middle from disabling TLS.
            "user_jwt_cb": self._jwt,
            "signature_cb": lambda nonce: self._user.sign(nonce).encode(),
        }

    def _jwt(self) -> bytes:
        endpoint = self._endpoint
        key = read_key(self._endpoint.key)
        signer = NKey(ACCOUNT, key.credentials[-1].signing[self.role])
        account = key.system_account if self.role == "system" else key.account
        claims = {"type": "user", "issuer_account": account, "tags": [f"job:{endpoint.job}"]}
        return signer.issue(self._user.public, endpoint.member, **claims).encode()


class Refusal(NamedTuple):
    """An authentication or certificate failure on a connection to the broker."""

    reason: str
    hint: str = HINT  # The next step for the user. The default is to pass a valid credentials file.


def refusal(error: Exception, endpoint: Endpoint) -> Refusal | None:
    """Describe a connection error if it is an authentication or certificate failure.

    Otherwise return None.
    """
    with_key = bool(endpoint.key)
    is_violation = "authorization violation" in str(error).lower()
    if is_violation or isinstance(error, nats.errors.AuthorizationError):
        if with_key:
            return Refusal("the broker does not recognize this credentials file")
        return Refusal(
            str(error).removeprefix("nats: "),
            "check the user and password, or the job's endpoint file",
        )

    if isinstance(error, ssl.SSLCertVerificationError) and endpoint.certificate:
        return Refusal(
            "its certificate belongs to a different secret or password",
            "check the address, and copy the broker's current endpoint.json",
        )
    if isinstance(error, ssl.SSLError):
        return _certificate_refusal(error, with_key=with_key)
    return None


def _certificate_refusal(error: ssl.SSLError, *, with_key: bool) -> Refusal | None:
    if isinstance(error, ssl.SSLCertVerificationError):
        if with_key:
            return Refusal(f"{OTHER_KEY} ({error.verify_message})")
        return Refusal(NO_KEY, f"copy the broker's current endpoint.json, or {HINT}")

    reason = str(getattr(error, "reason", ""))
    if "CERTIFICATE_EXPIRED" in reason:
        return Refusal("the credentials file has expired according to the broker's clock")
    concerns_certificate = "CERTIFICATE" in reason or "UNKNOWN_CA" in reason
    if "ALERT" in reason and concerns_certificate:
        return Refusal(OTHER_KEY)
    return None
