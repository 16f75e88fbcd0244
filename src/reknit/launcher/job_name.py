"""Chooses the name of the job of a `reknit run` command. See docs/design/job-names.md."""

from __future__ import annotations

import contextlib
import dataclasses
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
from reknit.checkpoint.deadline import call_with_retries, call_within
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.record_file import write_record
from reknit.checkpoint.storage import StoragePath
from reknit.config.home import Home, JobDirectory, ProcessId
from reknit.config.settings import Settings
from reknit.config.torchrun_flags import Rendezvous, TorchrunConfig, name_from
from reknit.deploy.local_addresses import is_loopback, node_name
from reknit.job.run.resume import hash_command

from .requeue import (
    Allocation,
    Claim,
    Invocation,
    choose_claim,
    describe_uncertainty,
    find_allocation,
    fingerprint,
)
from .run_spec import LaunchSpec
from .user_script import Script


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


class JobNamer:
    """Names the job of a command, and leaves records by which a repeated command finds that job.

    Call `choose`, `apply_to`, `record_start` and `record_exit` in this order. A node that receives
    the name from a rendezvous host skips `choose`. There are two kinds of records:

    * A marker file in the job's directory exists until the command succeeds. It lets a later
      identical command suggest resuming that job.
    * Under Slurm, a claim file assigns this invocation to a job, so that the command resumes
      automatically after a requeue. `requeue.choose_claim` has the rules.

    Attributes:
        resumes: Whether the command resumes the unfinished run of its job.
        created_directory: The directory of a job, if it was created to reserve its name.
    """

    def __init__(
        self,
        settings: Settings,
        flags: TorchrunConfig,
        script: Script,
        home: Home,
        locks: contextlib.ExitStack,
    ) -> None:
        self.resumes = bool(settings.job.job)
        self.created_directory: JobDirectory | None = None
        self._has_claim = False
        self._settings = settings
        self._flags = flags
        self._script = script
        self._home = home
        self._locks = locks
        self._command = _encode_command(settings, script)
        self._marker = f"unfinished-{hashlib.sha256(self._command).hexdigest()[:16]}"
        # The claim that this launcher wrote. It stays None if the launcher shares another's claim.
        self._stored_claim: tuple[StoragePath, Claim] | None = None

    def choose(self) -> str:
        """Return the name of the job.

        In a rendezvous, only the host calls this, and the other nodes use its name.
        """
        name = self._settings.job.job
        if not name:
            name = self._claim_name_in_allocation() or self._choose_default_name()

        if not self.resumes and self._settings.checkpoint.resume == "auto":
            # The notice must not keep a job from starting.
            with contextlib.suppress(ReknitError, OSError):
                notice = call_within(lambda: self._describe_unfinished_run(name), self._home.root)
                if notice is not None:
                    output.note(notice)
        return name

    def apply_to(self, launch: LaunchSpec) -> LaunchSpec:
        """Return the command's configuration with the resume behavior that its name implies."""
        # A claim replaces Slurm's ID as the run's identity. With that ID, a command would be
        # skipped if an identical one has completed.
        identity = self._settings.job.run_id if self._has_claim else launch.identity
        return dataclasses.replace(launch, auto_resume=self.resumes, identity=identity)

    def record_start(self, directory: JobDirectory) -> None:
        """Mark the job as an unfinished job of this command."""
        with contextlib.suppress(OSError):
            (directory.path / self._marker).touch()

    def record_exit(self, directory: JobDirectory, code: int) -> None:
        """Record that the run has completed or failed, if the launcher's exit code shows that."""

        def record() -> None:
            if self._stored_claim is not None:
                path, claim = self._stored_claim
                _write_claim(path, msgspec.structs.replace(claim, has_ended=True), overwrite=True)
            if code == 0:
                for marker in directory.path.glob("unfinished-*"):
                    marker.unlink(missing_ok=True)

        if code in (0, RunFailed.exit_code):
            # A failure to write the records must not change the run's exit code.
            with contextlib.suppress(ReknitError, OSError):
                call_within(record, directory.path)

    def _choose_default_name(self) -> str:
        """Return the name of a job without `--job` or a Slurm claim.

        A single-node job that is named after its `--rdzv-id` creates and locks its directory here.
        """
        rdzv_id = self._flags.job
        if self._flags.rendezvous is not None:
            return rendezvous_name(rdzv_id, self._flags.rendezvous)
        if not rdzv_id:
            return random_name(self._script.stem)
        if self._settings.job.nnodes.maximum == 1:
            # As with torchrun, single-node commands that share an --rdzv-id are independent of each
            # other.
            directory = self._home.job(rdzv_id)
            if not directory.path.exists():
                self.created_directory = directory
            directory.make()
            if not self._locks.enter_context(directory.reserve()):
                return random_name(rdzv_id)
        return rdzv_id

    def _claim_name_in_allocation(self) -> str | None:
        """Claim a name that the command receives again after a requeue, and update `resumes`.

        Return None outside Slurm, if `--resume` selects a run, or if the claim cannot be stored.
        """
        at_terminal = sys.stdin is not None and sys.stdin.isatty()
        allocation = find_allocation(os.environ, at_terminal=at_terminal)
        checkpointing = self._settings.checkpoint
        if allocation is None or checkpointing.resume not in ("auto", "never"):
            return None

        has_rendezvous = self._flags.rendezvous is not None
        if self._flags.job and self._settings.job.nnodes.maximum > 1 and not has_rendezvous:
            self.resumes = allocation.requeues > 0
            return self._flags.job  # The nodes find each other on their broker by this name.

        # The tasks of one `srun` are independent commands, unless they meet at a rendezvous.
        task = None if has_rendezvous else allocation.task
        salt = json.dumps([allocation.cluster, allocation.job_id, task]).encode()
        digest = hash_command(self._command, salt)[:10]
        # After a requeue on other hosts, only the storage of the checkpoints may be left.
        root = checkpointing.checkpoint_dir or str(self._home.root / "requeues")
        directory = storage_path(root) / f".slurm-{name_from(allocation.job_id, digest)}"
        invocation = self._invocation(allocation)
        try:
            claim = call_with_retries(lambda: self._claim(directory, invocation), root)
        except (OSError, msgspec.DecodeError) as error:
            output.warn(
                f"failed to record the command in {directory}: {error}; add --job NAME to resume "
                "after a requeue"
            )
            return None

        self.resumes = claim.resumes
        self._has_claim = True
        suffix = digest if claim.job == 1 else f"{digest}-{claim.job}"
        return name_from(f"{self._script.stem}-{allocation.job_id}", suffix)

    def _invocation(self, allocation: Allocation) -> Invocation:
        settings = self._settings
        flags = {
            f"--{name}": str(value)
            for name, value, _, _ in settings.items()
            if settings.is_from_flag(name)
        }
        endpoint = None if self._flags.rendezvous is None else str(self._flags.rendezvous)
        return Invocation(
            requeues=allocation.requeues,
            step=allocation.step,
            host=socket.gethostname(),
            endpoint=endpoint,
            launcher=ProcessId.of(os.getpid()),
            variables=fingerprint({**os.environ, **flags}),
        )

    def _claim(self, directory: StoragePath, invocation: Invocation) -> Claim:
        """Append a claim to the numbered files in `directory`.

        The loop reads the existing claims in order, and tries to create the first missing file. If
        another launcher creates it first, that claim is taken into account for the next file. A
        launcher that is another node of a running job returns that job's claim and writes nothing.
        """
        claims: list[Claim] = []
        while True:
            path = directory / f"{len(claims) + 1}.json"
            claim = _read_claim(path)
            if claim is None:
                claim = choose_claim(
                    invocation, claims, _running_launchers(claims, invocation.host)
                )
                if claim in claims:
                    return claim
                # The next iteration reads the file, which shows whose write has succeeded.
                _write_claim(path, claim, overwrite=False)
            elif claim.invocation != invocation:
                claims.append(claim)
            else:
                self._stored_claim = path, claim
                warning = describe_uncertainty(claim, claims)
                if warning is not None and self._settings.checkpoint.resume == "auto":
                    output.warn(warning)
                return claim

    def _describe_unfinished_run(self, own_name: str) -> str | None:
        """Return a notice about the latest other job of this command that can be resumed."""
        markers = (self._home.root / "jobs").glob(f"*/{self._marker}")
        jobs = [JobDirectory(marker.parent) for marker in markers]
        for job in sorted(jobs, key=lambda job: job.last_used_at, reverse=True):
            if job.name == own_name or job.claimed():
                continue
            for listed in list_checkpoints(job.checkpoint_dir(), job.name, timeout=0.0):
                if listed.manifest is not None:
                    return (
                        "starting at step 0, but an unfinished run of this command has a "
                        f"checkpoint at step {listed.manifest.step}; to resume that run, add "
                        f"--job {job.name}"
                    )
        return None


def _encode_command(settings: Settings, script: Script) -> bytes:
    """Serialize what determines the training.

    Sizes and addresses are omitted, because a requeue can change them.
    """
    command = [
        str(Path.cwd()),
        script.target,
        script.args,
        settings.mode,
        settings.job.seed,
        settings.job.slots,
        settings.checkpoint.init_from,
        settings.checkpoint.checkpoint_dir,
    ]
    return json.dumps(command).encode()


def _running_launchers(claims: list[Claim], host: str) -> list[ProcessId]:
    launchers = [claim.invocation.launcher for claim in claims if claim.invocation.host == host]
    return [launcher for launcher in launchers if launcher.alive]


def _read_claim(path: StoragePath) -> Claim | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Claim)
    except FileNotFoundError:
        return None


def _write_claim(path: StoragePath, claim: Claim, *, overwrite: bool) -> None:
    """Write a claim atomically. Without `overwrite`, an existing file is left unchanged."""
    if isinstance(path, Path):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_record(path, msgspec.json.encode(claim), overwrite=overwrite, require_links=True)
