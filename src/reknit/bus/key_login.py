"""How a connection gets into a secured broker: TLS with the key's certificate, then as a user of one role and job."""

from __future__ import annotations

import secrets
import ssl
from typing import Any

import nats.errors
from nats.aio.client import Client

from reknit.config.child_process_env import Endpoint
from reknit.runtime.errors import Unauthorized
from reknit.security.key_file import BROKER_NAME, broker_context, read_key
from reknit.security.nats_jwt import ACCOUNT, USER, NKey

from ._compat import TlsClient

NO_KEY = "it is secured, and no key was given (or its certificate is not one that this machine trusts)"
OTHER_KEY = "the key is of another cluster, or was replaced by a rotation"
HINT = "give --nats a key file: `reknit secure node NAME` makes one, on the broker's machine"


class KeyLogin:
    """One user, made for one connection; the key file is read again whenever that is made anew."""

    def __init__(self, endpoint: Endpoint) -> None:
        key = read_key(endpoint.key)
        key.check(endpoint.job)
        self.role = endpoint.role or key.role
        if self.role not in key.credentials[-1].signing:
            raise Unauthorized(f"the key {key.name!r} has the role {key.role}, not {self.role}", hint=HINT)
        self._endpoint = endpoint
        self._user = NKey(USER, secrets.token_bytes(32))
        self.inbox = f"_INBOX.{self._user.public}"  # nobody else may listen below it

    def client(self) -> Client:
        """Return a client of the library that is to be connected with `options`."""
        return TlsClient(lambda: broker_context(self._endpoint.key))

    def options(self) -> dict[str, Any]:
        """Return what `Client.connect` needs."""
        return {
            "tls_handshake_first": True,  # else whoever sits in between could say that no TLS is needed
            "tls_hostname": BROKER_NAME,
            "user_jwt_cb": self._jwt,
            "signature_cb": lambda nonce: self._user.sign(nonce).encode(),
        }

    def _jwt(self) -> bytes:
        end, key = self._endpoint, read_key(self._endpoint.key)
        signer = NKey(ACCOUNT, key.credentials[-1].signing[self.role])
        account = key.system_account if self.role == "system" else key.account
        claims = {"type": "user", "issuer_account": account, "tags": [f"job:{end.job}"]}
        return signer.issue(self._user.public, end.member, **claims).encode()


def refusal(error: Exception, *, with_key: bool) -> str:
    """Say why a connection has failed, if it is for who we are or who the broker is; else ""."""
    if "authorization violation" in str(error).lower() or isinstance(error, nats.errors.AuthorizationError):
        return "it does not know this key" if with_key else str(error).removeprefix("nats: ")
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{OTHER_KEY} ({error.verify_message})" if with_key else NO_KEY
    reason = str(getattr(error, "reason", "")) if isinstance(error, ssl.SSLError) else ""
    if "CERTIFICATE_EXPIRED" in reason:
        return "the key has expired, by the broker's clock"
    return OTHER_KEY if "ALERT" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason) else ""
