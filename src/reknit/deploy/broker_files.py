"""The files in the store of an embedded broker.

The store contains `jetstream/` (the event log), `nats.conf`, `credentials.json`, `port`, `nats.log`
and `lock`. The store of a secured broker also has copies of the certificate authority's files. The
files that reknit writes are readable only by their owner, and are replaced atomically. The
nats-server process itself holds the lock, because two servers would corrupt the store.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path

import msgspec

from reknit._utils import state_files
from reknit._utils.errors import UsageError
from reknit.config.home import lock as try_lock
from reknit.config.home import write_private
from reknit.security.key_file import key_path, read_key

SERVER_LOG = "nats.log"
SECURITY_CONFIG = "security.conf"
_SECURITY_FILES = ("authorities.pem", "broker.pem", SECURITY_CONFIG)
# How much of the end of the log is searched for write errors.
_LOG_SCAN_BYTES = 1 << 16
# How much of the end of the log is read to explain a failed start.
_LOG_TAIL_BYTES = 4096

# This substring matches both "Critical" and "critical" in nats-server's log.
_FATAL_WRITE_ERROR = "ritical write error"
# "failed to store" can be harmless, so it counts only with one of the causes in `_NO_SPACE`.
_WRITE_ERRORS = (_FATAL_WRITE_ERROR, "failed to store")
_NO_SPACE = ("no space left on device", "disk quota exceeded")


class BrokerCredentials(msgspec.Struct, frozen=True, kw_only=True):
    """The server name and passwords of an embedded NATS broker.

    They are generated once and reused across restarts.
    """

    server_name: str
    user: str
    password: str
    system_user: str
    system_password: str


class BrokerStore:
    """The data directory of an embedded broker, with its configuration, credentials and log."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.config = self.path / "nats.conf"
        self.log = self.path / SERVER_LOG
        self.port_file = self.path / "port"

    def lock(self) -> int:
        """Create and lock the broker's data directory.

        Return the lock's file descriptor, for nats-server to inherit.
        """
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise UsageError(
                f"cannot use the broker's data directory {self.path}: {error}"
            ) from error
        if not try_lock(lock):
            holder = os.pread(lock, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(lock)
            raise UsageError(
                f"another broker (pid {holder}) is using the store {self.path}",
                hint="stop that broker, or use a different state directory",
            )
        return lock

    def load_or_create_credentials(
        self, default: BrokerCredentials | None = None
    ) -> BrokerCredentials:
        """Return the broker's saved credentials.

        If there are none, save and return `default` or newly generated ones.
        """
        path = self.path / "credentials.json"
        if path.exists():
            try:
                return msgspec.json.decode(path.read_bytes(), type=BrokerCredentials)
            except msgspec.MsgspecError as error:
                raise UsageError(
                    f"{path} is damaged: {error}",
                    hint="remove the file, and give the new credentials to all clients",
                ) from error
        created = default or BrokerCredentials(
            server_name=f"reknit-{secrets.token_hex(6)}",
            user="reknit",
            password=secrets.token_hex(24),
            system_user="system",
            system_password=secrets.token_hex(24),
        )
        self.save_credentials(created)
        return created

    def save_credentials(self, credentials: BrokerCredentials) -> None:
        """Write the broker's credentials to `credentials.json`, replacing any existing ones."""
        write_private(self.path / "credentials.json", msgspec.json.encode(credentials))

    def saved_port(self) -> int:
        """Return the port on which the broker last listened, or 0 if none was saved."""
        with contextlib.suppress(OSError, ValueError):
            return int(self.port_file.read_text())
        return 0

    def save_port(self, port: int) -> None:
        """Save the broker's port, so that it is reused after a restart."""
        write_private(self.port_file, str(port).encode())

    def log_size(self) -> int:
        """Return the size of nats-server's log file in bytes."""
        try:
            return self.log.stat().st_size
        except OSError:
            return 0

    def log_since(self, offset: int, limit: int = _LOG_TAIL_BYTES) -> list[str]:
        """Return the lines of the server's log after `offset`, within its last `limit` bytes."""
        size = self.log_size()
        if size < offset:  # The server has rotated its log.
            offset = 0
        try:
            with self.log.open("rb") as log:
                log.seek(max(offset, size - limit))
                return log.read(limit).decode(errors="replace").splitlines()
        except OSError:
            return []


def sync_security_files(secure: Path, store: Path) -> bool:
    """Copy the TLS certificates and security settings to the broker's data directory.

    Return True if any changed.
    """
    changed = False
    for name in _SECURITY_FILES:
        try:
            contents = (secure / "broker" / name).read_bytes()
        except OSError as error:
            hint = "run `reknit secure init` to recreate the file"
            raise UsageError(
                f"failed to read {error.filename}: {error.strerror}", hint=hint
            ) from error
        if not (store / name).exists() or (store / name).read_bytes() != contents:
            write_private(store / name, contents)
            changed = True
    return changed


def migrate_event_log(secure: Path | None, store: Path, plain_account: str) -> None:
    """Move the event log to the current NATS account, which changes when a cluster is secured."""
    account = plain_account
    if secure is not None:
        account = read_key(str(key_path(secure))).account
    target = store / "jetstream" / account
    # A new store has no account with streams. With several, none is known to have the event log.
    streams = list(store.glob("jetstream/*/streams"))
    if len(streams) == 1 and not target.exists():
        streams[0].parent.rename(target)


def parse_write_error(line: str) -> str | None:
    """Return the cause if a line of nats-server's log reports a fatal write error."""
    for marker in _WRITE_ERRORS:
        _, found, rest = line.partition(marker)
        for cause in _NO_SPACE:
            if cause in rest:
                return cause
        if found and marker == _FATAL_WRITE_ERROR:
            return rest.strip(": ")
    return None


class WriteErrorDetector:
    """Detects a failed write of one nats-server process, whose log starts at `log_offset`."""

    def __init__(self, log_offset: int = 0) -> None:
        self._log_offset = log_offset
        # This is never cleared, because the process does not recover from a failed write.
        self._cause: str | None = None

    def check(self, files: BrokerStore) -> str | None:
        """Read the new log lines and try a write. Return the cause of any failure so far."""
        log_size = files.log_size()
        for line in files.log_since(self._log_offset, limit=_LOG_SCAN_BYTES):
            if cause := parse_write_error(line):
                self._cause = cause
        self._log_offset = log_size

        try:
            state_files.probe(files.path)  # On a full disk, the server cannot log its error either.
        except OSError as error:
            if self._cause is None:
                self._cause = (error.strerror or str(error)).lower()
        return self._cause
