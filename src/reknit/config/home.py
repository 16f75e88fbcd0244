"""The layout of reknit's state directory (`REKNIT_HOME`), which has one subdirectory per job.

```
secure/        credentials, created by `reknit secure init`
up/            the shared broker and services of `reknit up`
jobs/<job>/    endpoint.json, secret      the broker's address and credentials (mode 0600)
               run.json                   the processes of each node that runs on this machine
               control.lock               held by the process that runs the broker in `broker/`
               control-<n>.lock           the same for `broker-<n>/`; the highest n is current
               run.lock                   held during an update of `run.json`
               name.lock                  reserves the job's name for a single-node run
               nodes/<node>.lock          held by the launcher of that node
               nodes/<id>.started         left by each launcher that has used this directory
               broker/  logs/  traces/  checkpoints/
```

Use `settings.home.job("mnist")` to access a job's directory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import hmac
import math
import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import msgspec

from reknit._utils import procfs
from reknit._utils.atomic_file import rename_unless_exists, write_file
from reknit._utils.errors import UsageError
from reknit._utils.file_locks import is_locked, locked
from reknit._utils.formats import FIRST_FORMAT, NewerFormat, check_format, read_if_valid
from reknit._utils.non_utf8_text import to_json
from reknit._utils.version import VERSION
from reknit.events.subjects import valid_name

from .child_process_env import Endpoint
from .paths import parse_path
from .text_files import read_text

_FALLBACK_PREFIX = "reknit-fallback-"
_RECORDS = ("endpoint.json", "run.json", "up.json")


class ProcessId(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a process by its PID and start time, because a PID can be reused."""

    pid: int
    started: int  # Start time in clock ticks since boot (field 22 of /proc/<pid>/stat).
    what: str = ""  # A label for the process.

    @property
    def alive(self) -> bool:
        """Whether this process still exists and is not a zombie."""
        return self.started != procfs.NOT_RUNNING and self.started == procfs.start_time(self.pid)

    @classmethod
    def of(cls, pid: int, what: str = "") -> ProcessId:
        """Identify the process that currently has a PID."""
        return cls(pid=pid, started=procfs.start_time(pid), what=what)


class NodeRun(msgspec.Struct, frozen=True, kw_only=True):
    """The processes that one `reknit run` command has started on this machine."""

    node: str
    run: str
    launcher: ProcessId
    children: tuple[ProcessId, ...] = ()
    script: str = ""


class RunFile(msgspec.Struct, kw_only=True):
    """The contents of a job's `run.json`."""

    job: str
    nodes: dict[str, NodeRun] = {}
    # Checkpoint directory of the latest run on this machine.
    checkpoint_dir: str = ""
    # The outcome of the job's latest run. Empty while `reknit run` is running, or if it was killed.
    ended: str = ""
    format: int = FIRST_FORMAT


@dataclasses.dataclass
class ControlDirectory:
    """A directory with a broker's store and logs, for one job or for `reknit up`."""

    path: Path

    def __post_init__(self) -> None:
        path = self.path
        self.name = path.name
        self.home = path.parent  # The root of the state directory.
        self.logs = path / "logs"
        self.traces = path / "traces"
        self.endpoint_file = path / "endpoint.json"

    @property
    def store(self) -> Path:
        """The directory of the latest broker's event log."""
        number = self._store_number()
        return self.path / (f"broker-{number}" if number else "broker")

    def start_new_store(self) -> None:
        """Give the next broker an empty store and a free lock.

        The earlier store keeps its name, because a suspended broker may write to it again.
        """
        (self.path / f"broker-{self._store_number() + 1}").mkdir(mode=0o700, exist_ok=True)

    def _store_number(self) -> int:
        suffixes = []
        with contextlib.suppress(OSError):
            suffixes = [store.name.removeprefix("broker-") for store in self.path.glob("broker-*")]
        return max((int(suffix) for suffix in suffixes if suffix.isdecimal()), default=0)

    @property
    def _lock_file(self) -> Path:
        return self.path / f"{self.store.name.replace('broker', 'control')}.lock"

    def make(self) -> None:
        """Create this directory and those for logs and traces, accessible only to the user."""
        self.check_formats()
        try:
            for directory in (self.path, self.logs, self.traces):
                directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.path.chmod(0o700)
        except OSError as error:
            raise UsageError(
                f"failed to create the directory {self.path}: {error.strerror or error}",
                hint="set REKNIT_HOME to a writable directory",
            ) from error

    def check_formats(self) -> None:
        """Raise `NewerFormat` if a later release has written one of this directory's records."""
        for name in (*_RECORDS, f"{self.store.name}/credentials.json"):
            with contextlib.suppress(OSError):  # The file's reader or writer reports it.
                check_format((self.path / name).read_bytes(), self.path / name)

    def endpoint(self) -> Endpoint | None:
        """Return the broker's URL and credentials, or None if their file is missing or damaged."""
        return read_if_valid(self.endpoint_file, Endpoint)

    def save_endpoint(self, endpoint: Endpoint) -> None:
        """Save the broker's URL and credentials in a file that only the user can read."""
        lasting = msgspec.structs.replace(endpoint, url_file="")
        write_private(self.endpoint_file, to_json(lasting, indent=2))

    def lock_broker(self, owner: str, *, wait: float = 0.0) -> AbstractContextManager[bool]:
        """Acquire the file lock that a process must hold to run a broker in this directory.

        The context manager yields False if another process holds the lock. The kernel releases the
        lock when the process exits, even after a crash. Pass a positive `wait`, in seconds, if
        another process may be reading `is_broker_locked`.
        """
        return locked(self._lock_file, wait, f"{owner} {os.getpid()}")

    @property
    def is_broker_locked(self) -> bool:
        """Whether a process holds this directory's lock, so that its broker is running.

        This briefly takes a free lock, so a concurrent `lock_broker` without `wait` may fail.
        """
        return self._lock_file.is_file() and is_locked(self._lock_file)

    def holder(self) -> str:
        """Return `<name> <pid>` of the process that last locked this directory."""
        try:
            return self._lock_file.read_text()
        except OSError:
            return ""


class JobDirectory(ControlDirectory):
    """The directory with one job's logs, event log and, by default, checkpoints."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.home = path.parent.parent
        self.checkpoints = path / "checkpoints"
        self.records = path / "records"  # The run records of a job that cannot save checkpoints.
        self.run_file = path / "run.json"
        self._start_marker = path / "nodes" / f"{secrets.token_hex(8)}.started"

    def register_launcher(self) -> None:
        """Keep other launchers from discarding this directory, also after this one has exited."""
        with contextlib.suppress(OSError):  # A full disk must not prevent the start.
            self._start_marker.parent.mkdir(mode=0o700, exist_ok=True)
            self._start_marker.touch(0o600)

    def discard_unless_shared(self) -> None:
        """Delete a new job's directory after a failed start, unless another node has used it.

        Locks alone would miss a node that is still connecting, or that has already finished.
        """
        others = set(self.path.glob("nodes/*.started")) - {self._start_marker}
        if not (others or self.run_file.exists() or self.is_broker_locked):
            shutil.rmtree(self.path, ignore_errors=True)

    def secret(self) -> str:
        """Return the job's shared secret, generating it on first use."""
        return stored_secret(self.path / "secret")

    def lock_job_name(self) -> AbstractContextManager[bool]:
        """Lock the job's name for a single-node run.

        Yield False if another `reknit run` command holds the lock.
        """
        return locked(self.path / "name.lock")

    def lock_node_name(self, node: str) -> AbstractContextManager[bool]:
        """Lock a node name on this machine. Yield False if another launcher is using the name."""
        directory = self.path / "nodes"
        directory.mkdir(mode=0o700, exist_ok=True)
        return locked(directory / f"{node}.lock")

    def launchers(self) -> dict[str, bool]:
        """Map each node that was launched from this directory to whether its launcher runs.

        This briefly takes each free lock. A launcher that fails to lock its name therefore retries.
        """
        return {file.stem: is_locked(file) for file in self.path.glob("nodes/*.lock")}

    def claimed(self) -> set[str]:
        """Return the node names that launchers on this machine are currently using."""
        return {node for node, running in self.launchers().items() if running}

    def runs(self) -> RunFile:
        """Return the contents of `run.json`, or an empty record if it is missing or damaged."""
        return read_if_valid(self.run_file, RunFile) or RunFile(job=self.name)

    def checkpoint_dir(self) -> str:
        """Return the checkpoint directory of the job's latest run on this machine."""
        return self.runs().checkpoint_dir or str(self.checkpoints)

    def record_node(self, run: NodeRun, checkpoint_dir: str = "") -> None:
        """Record a node's processes in `run.json`, and the checkpoint directory if one is given."""
        with self._update_run_file() as runs:
            runs.nodes[run.node] = run
            runs.checkpoint_dir = checkpoint_dir or runs.checkpoint_dir
            runs.ended = ""

    def remove_node(self, name: str, *, ended: str = "") -> None:
        """Remove a node from `run.json`, and record the run's outcome."""
        with self._update_run_file() as runs:
            runs.nodes.pop(name, None)
            runs.ended = ended

    def mark_stopped(self) -> None:
        """Change the outcome in `run.json`, if there is one, of a run that had no launcher left."""
        if self.run_file.exists():
            with self._update_run_file() as runs:
                _outcome, separator, step = runs.ended.partition(" at step")
                runs.ended = f"stopped{separator}{step}"

    @contextlib.contextmanager
    def _update_run_file(self) -> Iterator[RunFile]:
        with locked(self.path / "run.lock", math.inf):
            runs = self.runs()
            runs.nodes = {name: run for name, run in runs.nodes.items() if run.launcher.alive}
            yield runs
            write_private(self.run_file, to_json(runs, indent=2))

    @property
    def running(self) -> bool:
        """Whether a launcher for this job is running on this machine."""
        try:
            return any(node.launcher.alive for node in self.runs().nodes.values())
        except NewerFormat:
            return False  # One such job must not prevent the listing of the others.

    @property
    def is_in_use(self) -> bool:
        """Whether a launcher runs on this machine, or on another that shares this directory."""
        return self.running or bool(self.claimed())

    @property
    def last_used_at(self) -> float:
        """The Unix time at which a run of this job last started or ended on this machine."""
        for file in (self.run_file, self.endpoint_file, self.path):
            with contextlib.suppress(OSError):
                return file.stat().st_mtime
        return 0.0


@dataclasses.dataclass(frozen=True)
class Home:
    """The state directory, which holds the logs, event logs and checkpoints of local jobs."""

    root: Path

    @classmethod
    def at(cls, setting: str = "") -> Home:
        """Return the state directory at the given path, by default `~/.local/state/reknit`."""
        try:
            return cls(Path(parse_path(setting) or "~/.local/state/reknit").expanduser().absolute())
        except RuntimeError as error:
            raise UsageError(
                f"failed to determine the user's home directory: {error}", hint="set REKNIT_HOME"
            ) from error

    @property
    def fallback(self) -> Home:
        """The directory in TMPDIR that replaces this one if it is unusable. It may not exist."""
        digest = hashlib.sha256(os.fsencode(f"{os.geteuid()} {self.root}")).hexdigest()[:12]
        return Home(Path(tempfile.gettempdir(), _FALLBACK_PREFIX + digest))

    @property
    def is_fallback(self) -> bool:
        """Whether this is the `fallback` of another directory, and must not hold checkpoints."""
        return self.root.name.startswith(_FALLBACK_PREFIX)

    @property
    def up(self) -> ControlDirectory:
        """The directory of the control plane that `reknit up` runs."""
        return ControlDirectory(self.root / "up")

    @property
    def secure(self) -> Path:
        """The directory that holds the cluster's credentials.

        If it exists, local brokers require a credentials file.
        """
        return self.root / "secure"

    def job(self, name: str) -> JobDirectory:
        """Return a job's directory, which may not exist yet."""
        return JobDirectory(self.root / "jobs" / valid_name(name, "job"))

    def jobs(self) -> list[JobDirectory]:
        """Return the jobs on this machine: running jobs first, then by most recent use."""
        try:
            jobs = [JobDirectory(path) for path in (self.root / "jobs").iterdir() if path.is_dir()]
        except OSError:
            return []
        return sorted(jobs, key=lambda job: (not job.running, -job.last_used_at, job.name))


def stored_secret(file: Path) -> str:
    """Return the secret stored in `file`.

    If the file does not exist, create it with a random secret.
    """
    if not file.exists():
        new = file.with_name(f".secret.{os.getpid()}-{secrets.token_hex(4)}")
        write_private(new, secrets.token_hex(32).encode())
        rename_unless_exists(new, file)
    return read_secret(file)


def read_secret(file: Path) -> str:
    """Read a job's secret from a file."""
    secret = read_text(file, "the secret file").strip()
    if not secret:
        raise UsageError(f"the secret file {file} is empty")
    return secret


def shared_secret(secret: str, file: str) -> str:
    """Return the secret of `--secret-file`, or else that of `REKNIT_SECRET`, which may be empty."""
    return read_secret(Path(file)) if file else secret


def secret_check(secret: str, job: str) -> str:
    """Return an HMAC of the job name, with which nodes compare secrets without revealing them.

    It covers reknit's version, so that an upgraded node treats a run like one with another secret.
    """
    return hmac.new(secret.encode(), f"{job} {VERSION}".encode(), hashlib.sha256).hexdigest()


def write_private(file: Path, data: bytes) -> None:
    """Atomically write a file that only its owner can read."""
    try:
        write_file(file, data, 0o600)
    except OSError as error:
        raise UsageError(f"failed to write {file}: {error.strerror or error}") from error
