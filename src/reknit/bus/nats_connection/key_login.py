"""How a connection gets into a secured broker: TLS with the key's certificate, then as a user of one role and job."""

from __future__ import annotations

import asyncio
import secrets
import ssl
import time
from typing import Any

import nats.errors
from nats.aio.client import DEFAULT_BUFFER_SIZE, Client, Srv
from nats.aio.transport import TcpTransport

from reknit.config.child_process_env import Endpoint
from reknit.runtime.errors import Unauthorized
from reknit.security.key_file import BROKER_NAME, broker_context, read_key
from reknit.security.nats_jwt import ACCOUNT, USER, NKey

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
        return _Client(self._endpoint.key)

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


class _Client(Client):
    def __init__(self, key_file: str) -> None:
        super().__init__()
        self._key_file = key_file

    @property
    def ssl_context(self) -> ssl.SSLContext:
        return broker_context(self._key_file)

    async def _connect_to_server(self, s: Srv) -> None:
        s.last_attempt = time.monotonic()
        self._transport = _Transport()  # type: ignore[no-untyped-call]
        await self._transport.connect(s.uri, DEFAULT_BUFFER_SIZE, self.options["connect_timeout"])


class _Transport(TcpTransport):
    """The library's own waits 30 s for the goodbye of a broker that is gone, and warns of each one that comes."""

    _tcp: asyncio.BaseTransport | None = None

    async def connect_tls(self, uri: Any, ssl_context: ssl.SSLContext, _buffer: int, connect_timeout: int) -> None:
        assert self._io_writer is not None
        self._tcp = self._io_writer.transport
        await self._io_writer.start_tls(ssl_context, server_hostname=uri, ssl_handshake_timeout=connect_timeout)

    def close(self) -> None:
        if self._tcp is not None:
            self._tcp.close()

    async def wait_closed(self) -> None:
        await asyncio.sleep(0)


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
