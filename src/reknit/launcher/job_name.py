"""Names the job of a command, so that a repetition finds it. See docs/design/membership.md."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import socket
import sys
from pathlib import Path

import msgspec

from reknit._utils import output
from reknit._utils.errors import ReknitError, RunFailed
from reknit._utils.formats import decode_stored
from reknit.checkpoint.lineage import usable_manifests
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.storage import (
    StoragePath,
    call_with_retries,
    call_within,
    storage_path,
    write_record,
)
from reknit.config.home import Home, JobDirectory, ProcessId
from reknit.config.settings import Settings
from reknit.config.torchrun_flags import Rendezvous, TorchrunConfig, name_from
from reknit.deploy.local_addresses import is_loopback, node_name
from reknit.job.run.lifecycle import hash_command, scheduler_run_id

from .preflight import Script
from .requeue import Claim, Invocation, choose_claim, describe_uncertainty, fingerprint


class JobNamer:
    """Reserves the name of one command's job, and records when its run has ended.

    A marker file in the job's directory exists until the command succeeds. It lets a later
    identical command suggest resuming that job.
    """

    def __init__(
        self, settings: Settings, flags: TorchrunConfig, script: Script, home: Home
    ) -> None:
        self.name_lock = contextlib.ExitStack()  # The caller closes it when the command exits.
        self.created_directory: JobDirectory | None = None  # If the lock needed a new directory.
        self.slurm_claim: Claim | None = None
        self._claim_file: StoragePath | None = None  # None if another node has written the claim.
        self._settings = settings
        self._flags = flags
        self._stem = script.stem
        self._home = home
        # Sizes and addresses are omitted, because a requeue can change them.
        command = [str(Path.cwd()), script.target, script.args, settings.mode]
        options = settings.options
        values = [options.seed, options.slots, settings.checkpoint.checkpoint_dir]
        self._command = json.dumps([*command, *values]).encode()
        self._marker = f"unfinished-{hashlib.sha256(self._command).hexdigest()[:16]}"

    def reserve(self) -> tuple[str, bool]:
        """Return the job's name, and whether the command resumes the job's unfinished run."""
        if name := self._settings.job.job:
            return name, True
        # Slurm takes precedence over the rendezvous endpoint, which a requeue can change.
        name, resumes = self._reserve_in_slurm_job() or (self._reserve_default_name(), False)
        if not resumes and self._settings.checkpoint.resume == "auto":
            with contextlib.suppress(ReknitError, OSError):  # A notice must not prevent the start.
                call_within(lambda: self._suggest_resume(name), self._home.root)
        return name, resumes

    def record_start(self, directory: JobDirectory) -> None:
        """Mark the job as an unfinished job of this command."""
        with contextlib.suppress(OSError):
            (directory.path / self._marker).touch()

    def record_exit(self, directory: JobDirectory, code: int, *, left_loop_early: bool) -> None:
        """Record that the run has completed or failed, if the launcher's exit code shows that."""

        def record() -> None:
            if self.slurm_claim and self._claim_file:
                ended = msgspec.structs.replace(self.slurm_claim, has_ended=True)
                _write_claim(self._claim_file, ended, overwrite=True)
            if code == 0 and not left_loop_early:
                for marker in directory.path.glob("unfinished-*"):
                    marker.unlink(missing_ok=True)

        if code in (0, RunFailed.exit_code):
            with contextlib.suppress(ReknitError, OSError):  # The exit code must not change.
                call_within(record, directory.path)

    def _reserve_default_name(self) -> str:
        rdzv_id = self._flags.job
        if self._flags.rendezvous:
            return rendezvous_name(rdzv_id, self._flags.rendezvous)
        if not rdzv_id:
            return random_name(self._stem)
        if self._settings.job.nnodes.maximum != 1:
            return rdzv_id
        # As with torchrun, single-node commands that share an --rdzv-id are independent.
        directory = self._home.job(rdzv_id)
        if not directory.path.exists():
            self.created_directory = directory
        directory.make()
        has_lock = self.name_lock.enter_context(directory.lock_job_name())
        return rdzv_id if has_lock else random_name(rdzv_id)

    def _reserve_in_slurm_job(self) -> tuple[str, bool] | None:
        """Claim a name that the command receives again after a requeue."""
        settings, rendezvous = self._settings, self._flags.rendezvous
        job_id = os.getenv("SLURM_JOB_ID")
        if not job_id or is_at_terminal() or settings.checkpoint.resume not in ("auto", "never"):
            return None
        requeues = restart_count()
        if self._flags.job and settings.job.nnodes.maximum > 1 and not rendezvous:
            return self._flags.job, requeues > 0  # The nodes find each other through this name.

        # The tasks of one `srun` are independent commands, unless they meet at a rendezvous.
        task = None if rendezvous else os.getenv("SLURM_PROCID")
        salt = json.dumps([os.getenv("SLURM_CLUSTER_NAME"), job_id, task]).encode()
        digest = hash_command(self._command, salt)[:10]
        directory = requeue_directory(settings, self._home, name_from(job_id, digest))
        flags = {
            f"--{name}": str(settings.value_of(name))
            for name in settings.sources
            if settings.is_from_flag(name)
        }
        invocation = Invocation(
            requeues=requeues,
            step=os.getenv("SLURM_STEP_ID"),
            host=socket.gethostname(),
            endpoint=str(rendezvous) if rendezvous else None,
            launcher=ProcessId.of(os.getpid()),
            variables=fingerprint(os.environ | flags),
        )
        try:
            claim = call_with_retries(
                lambda: self._append_claim(directory, invocation), directory.parent
            )
        except (OSError, msgspec.DecodeError) as error:
            output.warn(
                f"failed to record the command in {directory}: {error}; add --job NAME to resume "
                "after a requeue"
            )
            return None
        self.slurm_claim = claim
        suffix = digest if claim.job == 1 else f"{digest}-{claim.job}"
        return name_from(f"{self._stem}-{job_id}", suffix), claim.resumes

    def _append_claim(self, directory: StoragePath, invocation: Invocation) -> Claim:
        """Read the files `1.json`, `2.json` and so on, and create the first missing one."""
        claims: list[Claim] = []
        running: list[ProcessId] = []
        while True:
            path = directory / f"{len(claims) + 1}.json"
            try:
                claim = decode_stored(path.read_bytes(), path, Claim)
            except FileNotFoundError:
                claim = choose_claim(invocation, claims, running)
                if claim in claims:
                    return claim  # This launcher is another node of a running job.
                _write_claim(path, claim, overwrite=False)
                continue  # Reading the file shows which launcher's write has succeeded.
            if claim.invocation == invocation:
                break
            claims.append(claim)
            if claim.invocation.host == invocation.host and claim.invocation.launcher.alive:
                running.append(claim.invocation.launcher)

        self._claim_file = path
        warning = describe_uncertainty(claim, claims)
        if warning and self._settings.checkpoint.resume == "auto":
            output.warn(warning)
        return claim

    def _suggest_resume(self, own_name: str) -> None:
        jobs = [
            JobDirectory(file.parent) for file in self._home.root.glob(f"jobs/*/{self._marker}")
        ]
        for job in sorted(jobs, key=lambda job: job.last_used_at, reverse=True):
            if job.name == own_name or job.claimed():
                continue
            listed = list_checkpoints(job.checkpoint_dir(), job.name, timeout=0.0)
            if manifests := usable_manifests(listed):
                output.note(
                    "starting at step 0, but an unfinished run of this command has a checkpoint "
                    f"at step {manifests[0].step}; to resume that run, add --job {job.name}"
                )
                return


def is_at_terminal() -> bool:
    """Return whether a user has typed the command, so that no scheduler repeats it."""
    return sys.stdin is not None and sys.stdin.isatty()


def requeue_key(settings: Settings) -> str:
    """Return the value of `JobSubmitted.requeue_key` for this command."""
    run_id = scheduler_run_id(settings.job.run_id, os.environ, at_terminal=is_at_terminal())
    return run_id and f"{run_id}/{settings.checkpoint.resume}"


def restart_count() -> int:
    """Return how often Slurm has requeued this process's job."""
    return int(os.getenv("SLURM_RESTART_COUNT") or 0)


def requeue_directory(settings: Settings, home: Home, name: str) -> StoragePath:
    """Return a directory for files that must outlast a requeue."""
    # After a requeue on other hosts, only the storage of the checkpoints may be left.
    root = settings.checkpoint.checkpoint_dir or str(home.root / "requeues")
    return storage_path(root) / f".slurm-{name}"


def random_name(stem: str) -> str:
    """Return a new job name that consists of ``stem`` and 4 random characters."""
    return name_from(stem, suffix=secrets.token_hex(2))


def rendezvous_name(rdzv_id: str, rendezvous: Rendezvous) -> str:
    """Return the name of the job at a rendezvous endpoint.

    As in torchrun, an ID is unique only at its endpoint.
    """
    if not rdzv_id:
        return name_from(node_name(), suffix=str(rendezvous.port))
    host = node_name() if is_loopback(rendezvous.host) else rendezvous.host
    digest = hashlib.sha256(f"{host} {rendezvous.port}".encode()).hexdigest()
    return name_from(rdzv_id, suffix=digest[:6])


def _write_claim(path: StoragePath, claim: Claim, *, overwrite: bool) -> None:
    if isinstance(path, Path):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_record(path, msgspec.json.encode(claim), overwrite=overwrite, require_links=True)
