"""Matches an unnamed command of a requeued Slurm job with the reknit job that it started earlier.

A batch script can run the same command for several experiments::

    for seed in 1 2; do SEED=$seed reknit run train.py; done

Each invocation therefore leaves a *claim*, which assigns it a job number and records hashes of its
flags and environment. Here, the claims for jobs 1 and 2 differ in `SEED`. After a requeue, the
invocation with `SEED=2` resumes job 2, even if variables such as `HOSTNAME` have changed.

A *job* is a reknit job, unless it is called a Slurm job. `job_name` stores the claims.

See docs/design/membership.md.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import re
from collections.abc import Collection, Mapping, Sequence
from urllib.parse import quote

import msgspec

from reknit._utils.formats import FIRST_FORMAT
from reknit._utils.formatting import format_names
from reknit.config.home import ProcessId

# Slurm sets these variables for each step, so they do not identify a command.
_SLURM_PREFIXES = ("SLURM", "SRUN_", "PMI_", "PMIX_")
_FINGERPRINT_BYTES = 2  # Limits what a reader of the claims learns about a secret.
# These flags and variables describe where a command runs, so a requeue is expected to change them.
_PLACEMENT = re.compile(
    r"(--|PET_|REKNIT_)?(rdzv_(id|endpoint)|master_(addr|port))|\w+_VISIBLE_DEVICES"
    r"|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|HOSTNAME|TMPDIR|REKNIT_SECRET",
    re.IGNORECASE,
)


class Invocation(msgspec.Struct, frozen=True, kw_only=True):
    """One execution of a command within a Slurm job."""

    requeues: int
    step: str | None
    host: str
    endpoint: str | None  # The rendezvous that the launcher hosts.
    launcher: ProcessId
    variables: dict[str, str]  # The result of `fingerprint`.

    @property
    def location(self) -> str:
        """The rendezvous endpoint, or the host of a command without one."""
        return self.endpoint or self.host


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """Assigns an invocation to one of the jobs of its command."""

    invocation: Invocation
    job: int  # The jobs of a command are numbered from 1.
    resumes: bool  # Whether an earlier invocation started the job.
    has_ended: bool = False  # The run completed or failed, as opposed to being interrupted.
    format: int = FIRST_FORMAT


def fingerprint(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a short hash of each variable that can distinguish identical commands.

    The hash has no salt, because each new salt would reveal further bits of a secret that many jobs
    share.
    """
    hashes = {}
    for name, value in variables.items():
        if not name.startswith(_SLURM_PREFIXES):
            digest = hashlib.shake_128(os.fsencode(value)).hexdigest(_FINGERPRINT_BYTES)
            hashes[quote(os.fsencode(name))] = digest
    return hashes


def choose_claim(new: Invocation, claims: Sequence[Claim], running: Collection[ProcessId]) -> Claim:
    """Return the claim for a new invocation.

    The first rule that applies decides:

    1. If a running launcher has the same rendezvous endpoint, both are nodes of one job, and its
       existing claim is returned.
    2. An exact repetition of an interrupted invocation resumes that invocation's job.
    3. After a requeue, the invocation resumes the matching job that has not been claimed again.

    If no job or several jobs match, a new job starts, because a guess could continue from the
    weights of another experiment.

    Args:
        new: The new invocation.
        claims: The claims of the same command in the same Slurm job, oldest first.
        running: The launchers of those claims that are running on this host.
    """
    # The latest claim of each job since the latest requeue.
    current = {claim.job: claim for claim in claims if claim.invocation.requeues == new.requeues}
    interrupted = set()
    for claim in current.values():
        if claim.invocation.launcher in running:
            if new.endpoint is not None and new.endpoint == claim.invocation.endpoint:
                return claim
        elif not claim.has_ended and _is_repetition(new, claim.invocation):
            interrupted.add(claim.job)

    candidates = interrupted or (_jobs_before_requeue(new, claims) - current.keys())
    if len(candidates) == 1:
        return Claim(invocation=new, job=candidates.pop(), resumes=True)
    last_job = max((claim.job for claim in claims), default=0)
    return Claim(invocation=new, job=last_job + 1, resumes=False)


def describe_uncertainty(claim: Claim, earlier: Sequence[Claim]) -> str | None:
    """Return a warning if a claim may resume another experiment, or may have missed its job."""
    new = claim.invocation
    if not claim.resumes:
        if new.requeues == 0:
            return None
        return (
            "Slurm has requeued this job, but the command matches no single earlier command, so "
            "reknit restores none of its own checkpoints; if the command ran before the requeue, "
            "name it with --job"
        )

    old = next(previous.invocation for previous in reversed(earlier) if previous.job == claim.job)
    hint = "if they are different experiments, give each its own --job"
    if old.requeues == new.requeues:
        return (
            f"this command continues the job of an identical command that was interrupted; {hint}"
        )
    if changed := _without_placement(_differences(old, new)):
        names = format_names(sorted(changed), 20)
        return (
            "this command continues the job of a command from before the requeue that differs in "
            f"{names}; {hint}"
        )
    return None


def _differences(first: Invocation, second: Invocation) -> set[str]:
    return {name for name, _ in first.variables.items() ^ second.variables.items()}


def _without_placement(names: set[str]) -> set[str]:
    return {name for name in names if not _PLACEMENT.fullmatch(name)}


def _is_repetition(new: Invocation, old: Invocation) -> bool:
    return new.location == old.location and new.step == old.step and new.variables == old.variables


def _jobs_before_requeue(new: Invocation, claims: Sequence[Claim]) -> set[int]:
    """Return the jobs from before the requeue that `new` could resume.

    A requeue can change many variables, so this compares only the variables that distinguished the
    earlier invocations from each other. The order of the invocations proves nothing, because the
    batch script may start them concurrently, or skip some of them.
    """
    earlier = [claim for claim in claims if claim.invocation.requeues < new.requeues]
    distinguishing: set[str] = set()
    for first, second in itertools.pairwise(claim.invocation for claim in earlier):
        if first.requeues == second.requeues:
            differences = _differences(first, second)
            # If two invocations differed in both SEED and CUDA_VISIBLE_DEVICES, compare only SEED,
            # because a requeue can assign different GPUs. If only the GPU differed, compare it.
            distinguishing |= _without_placement(differences) or differences

    return {
        claim.job
        for claim in earlier
        if distinguishing.isdisjoint(_differences(claim.invocation, new))
    }
