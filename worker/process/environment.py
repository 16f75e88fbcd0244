"""Decides the environment of a worker: its number of threads, and which inherited variables to remove."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# ----------------------------------------------------------------------------------------------------- Intra-op threads


@dataclass(frozen=True, slots=True)
class Threads:
    """A number of threads and where it comes from, in words."""

    number: int
    why: str


def choose_threads(asked: int, environ: Mapping[str, str]) -> Threads:
    """Decide the intra-op threads of a worker: those asked for, else what OMP_NUM_THREADS says, else one.

    The number of threads changes the bits of a gradient. So what nobody has asked for must not depend on cores or on
    how many workers there are.
    """
    if asked > 0:
        return Threads(asked, "as asked")
    # OMP_NUM_THREADS may be a list, one number a nesting level: the first is ours
    said = environ.get("OMP_NUM_THREADS", "").split(",")[0].strip()
    if said.isdecimal() and int(said) > 0:
        return Threads(int(said), "OMP_NUM_THREADS")
    return Threads(1, "the same for any number of workers, so that the weights are; --threads for more")


# -------------------------------------------------- Rank variables of an outer launcher, such as torchrun, MPI or Slurm


_NAMES = frozenset(
    {
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "NODE_RANK",
        "ROLE_RANK",
        "ROLE_NAME",
        "ROLE_WORLD_SIZE",
        "MASTER_ADDR",
        "MASTER_PORT",
    }
)
_PREFIXES = ("TORCHELASTIC_", "SLURM_", "PMI_", "PMIX_", "OMPI_COMM_", "MV2_COMM_")
_KEPT = frozenset(
    {
        # who pays and where to put files: says nothing of ranks
        "SLURM_JOB_ID",
        "SLURM_JOBID",
        "SLURM_JOB_NAME",
        "SLURM_JOB_PARTITION",
        "SLURM_JOB_USER",
        "SLURM_SUBMIT_DIR",
        "SLURM_SUBMIT_HOST",
        "SLURM_TMPDIR",
        "SLURM_CONF",
    }
)


def foreign_variables(names: Iterable[str]) -> tuple[str, ...]:
    """Return those of the variable names that a worker must not see, sorted."""
    return tuple(sorted(n for n in names if n in _NAMES or (n.startswith(_PREFIXES) and n not in _KEPT)))
