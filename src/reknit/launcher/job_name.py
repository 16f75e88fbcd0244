"""Chooses the name of the job of a `reknit run` command. See docs/design/job-names.md."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import os
import secrets
import sys
from pathlib import Path

import msgspec

from reknit._utils import output
from reknit.checkpoint.storage import call_with_retries, storage_path
from reknit.config.home import Home, JobDirectory
from reknit.config.settings import Settings
from reknit.config.torchrun_flags import Rendezvous, TorchrunConfig, name_from
from reknit.deploy.local_addresses import is_loopback, node_name
from reknit.job.run.resume import hash_command

from .claim_files import AcquiredClaim, acquire_claim, current_invocation
from .requeue import (
    find_allocation,
)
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


@dataclasses.dataclass(frozen=True, slots=True)
class ReservedName:
    """The name of a command's job, and what was created to reserve it."""

    name: str
    # Whether the command resumes the unfinished run of its job.
    resumes: bool = False
    # The directory of a job, if it was created to reserve its name.
    created_directory: JobDirectory | None = None
    slurm_claim: AcquiredClaim | None = None


class JobNamer:
    """Chooses and reserves the name of a command's job.

    The first applicable source determines the name: `--job`, a Slurm claim, the rendezvous
    endpoint, `--rdzv-id`, or the script's name with a random suffix.

    A Slurm claim is a file that assigns this invocation to a job, so that the command receives the
    same name after a requeue. It takes precedence over the rendezvous endpoint, which a requeue can
    change. `requeue.choose_claim` has the rules. A multi-node job with `--rdzv-id` but no endpoint
    makes no claim, because its nodes find each other by that ID.

    Call `reserve` once. It may add a lock on the name to `locks`, which the caller must keep open
    until the command exits.
    """

    def __init__(
        self,
        settings: Settings,
        flags: TorchrunConfig,
        script: Script,
        home: Home,
        locks: contextlib.ExitStack,
    ) -> None:
        self._settings = settings
        self._rdzv_id = flags.job
        self._rendezvous = flags.rendezvous
        self._script = script
        self._home = home
        self._locks = locks
        self._command = encode_command(settings, script)

    def reserve(self) -> ReservedName:
        """Choose the job's name, which may write a claim file, or create and lock a directory."""
        if explicit_name := self._settings.job.job:
            return ReservedName(explicit_name, resumes=True)
        return self._reserve_in_allocation() or self._reserve_default_name()

    def _reserve_default_name(self) -> ReservedName:
        """Return the name of a job without `--job` or a Slurm claim.

        A single-node job that is named after its `--rdzv-id` creates and locks its directory here.
        """
        rdzv_id = self._rdzv_id
        if self._rendezvous is not None:
            return ReservedName(rendezvous_name(rdzv_id, self._rendezvous))
        if not rdzv_id:
            return ReservedName(random_name(self._script.stem))
        if self._settings.job.nnodes.maximum != 1:
            return ReservedName(rdzv_id)

        # As with torchrun, single-node commands that share an --rdzv-id are independent.
        directory = self._home.job(rdzv_id)
        created_directory = None if directory.path.exists() else directory
        directory.make()
        has_lock = self._locks.enter_context(directory.lock_job_name())
        name = rdzv_id if has_lock else random_name(rdzv_id)
        return ReservedName(name, created_directory=created_directory)

    def _reserve_in_allocation(self) -> ReservedName | None:
        """Claim a name that the command receives again after a requeue.

        Return None outside Slurm, if `--resume` selects a run, or if the claim cannot be stored.
        """
        at_terminal = sys.stdin is not None and sys.stdin.isatty()
        allocation = find_allocation(os.environ, at_terminal=at_terminal)
        checkpointing = self._settings.checkpoint
        if allocation is None or checkpointing.resume not in ("auto", "never"):
            return None

        has_rendezvous = self._rendezvous is not None
        if self._rdzv_id and self._settings.job.nnodes.maximum > 1 and not has_rendezvous:
            # The nodes find each other on their broker by this name.
            return ReservedName(self._rdzv_id, resumes=allocation.requeues > 0)

        # The tasks of one `srun` are independent commands, unless they meet at a rendezvous.
        task = None if has_rendezvous else allocation.task
        salt = json.dumps([allocation.cluster, allocation.job_id, task]).encode()
        digest = hash_command(self._command, salt)[:10]
        # After a requeue on other hosts, only the storage of the checkpoints may be left.
        root = checkpointing.checkpoint_dir or str(self._home.root / "requeues")
        directory = storage_path(root) / f".slurm-{name_from(allocation.job_id, digest)}"
        invocation = current_invocation(allocation, self._settings, self._rendezvous)
        try:
            acquired = call_with_retries(lambda: acquire_claim(directory, invocation), root)
        except (OSError, msgspec.DecodeError) as error:
            output.warn(
                f"failed to record the command in {directory}: {error}; add --job NAME to resume "
                "after a requeue"
            )
            return None

        if acquired.warning is not None and checkpointing.resume == "auto":
            output.warn(acquired.warning)
        ordinal = acquired.claim.job  # The jobs of identical commands are numbered from 1.
        suffix = digest if ordinal == 1 else f"{digest}-{ordinal}"
        name = name_from(f"{self._script.stem}-{allocation.job_id}", suffix)
        return ReservedName(name, resumes=acquired.claim.resumes, slurm_claim=acquired)


def encode_command(settings: Settings, script: Script) -> bytes:
    """Serialize the parts of a command by which it is recognized after a requeue.

    Sizes and addresses are omitted, because a requeue can change them.
    """
    command = [
        str(Path.cwd()),
        script.target,
        script.args,
        settings.mode,
        settings.job.seed,
        settings.job.slots,
        settings.checkpoint.checkpoint_dir,
    ]
    return json.dumps(command).encode()
