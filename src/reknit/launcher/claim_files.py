"""Stores the claims that assign the commands of a Slurm allocation to jobs.

The claims of identical commands are the files `1.json`, `2.json` and so on in one directory.
`requeue.choose_claim` decides to which job a command belongs.
"""

from __future__ import annotations

import dataclasses
import os
import socket
from pathlib import Path

import msgspec

from reknit.checkpoint.storage import StoragePath, write_record
from reknit.config.home import ProcessId
from reknit.config.settings import Settings
from reknit.config.torchrun_flags import Rendezvous

from .requeue import (
    Allocation,
    Claim,
    Invocation,
    choose_claim,
    describe_uncertainty,
    fingerprint,
)


@dataclasses.dataclass(frozen=True, slots=True)
class AcquiredClaim:
    """The claim that applies to this launcher."""

    claim: Claim
    # The file that this launcher wrote, or None if it shares the claim of another node.
    path: StoragePath | None = None
    # Explains why the command may have been assigned to the wrong job.
    warning: str | None = None

    def mark_ended(self) -> None:
        """Record that the job has ended, if this launcher wrote the claim."""
        if self.path is not None:
            _write_claim(
                self.path, msgspec.structs.replace(self.claim, has_ended=True), overwrite=True
            )


def current_invocation(
    allocation: Allocation, settings: Settings, rendezvous: Rendezvous | None
) -> Invocation:
    """Return the properties that distinguish this process from identical commands."""
    flags = {
        f"--{name}": str(value)
        for name, value, _, _ in settings.items()
        if settings.is_from_flag(name)
    }
    endpoint = None if rendezvous is None else str(rendezvous)
    return Invocation(
        requeues=allocation.requeues,
        step=allocation.step,
        host=socket.gethostname(),
        endpoint=endpoint,
        launcher=ProcessId.of(os.getpid()),
        variables=fingerprint({**os.environ, **flags}),
    )


def acquire_claim(directory: StoragePath, invocation: Invocation) -> AcquiredClaim:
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
            claim = choose_claim(invocation, claims, _running_launchers(claims, invocation.host))
            if claim in claims:
                return AcquiredClaim(claim)
            # The next iteration reads the file, which shows whose write has succeeded.
            _write_claim(path, claim, overwrite=False)
        elif claim.invocation != invocation:
            claims.append(claim)
        else:
            return AcquiredClaim(claim, path, describe_uncertainty(claim, claims))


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
