"""Chooses a worker's number of threads, and the inherited environment variables to remove."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# --- Intra-op threads ---


@dataclass(frozen=True, slots=True)
class Threads:
    """A worker's number of intra-op threads, and an explanation of how it was chosen."""

    number: int
    reason: str


def choose_threads(requested: int, environ: Mapping[str, str]) -> Threads:
    """Choose the number of intra-op threads: the requested one, else OMP_NUM_THREADS, else 1.

    Gradients are only bitwise reproducible with the same thread count. The default must therefore
    not depend on the number of cores or workers.
    """
    if requested > 0:
        return Threads(requested, "set by --threads")
    # OMP_NUM_THREADS can list one number per nesting level. The first is the outermost.
    configured = environ.get("OMP_NUM_THREADS", "").split(",")[0].strip()
    if configured.isdecimal() and int(configured) > 0:
        return Threads(int(configured), "OMP_NUM_THREADS")
    return Threads(
        1,
        "the default, which keeps results identical for any number of workers; use --threads for "
        "more",
    )


# --- Rank variables of an outer launcher, such as torchrun, MPI or Slurm ---


_RANK_VARIABLES = frozenset(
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
_LAUNCHER_PREFIXES = ("TORCHELASTIC_", "SLURM_", "PMI_", "PMIX_", "OMPI_COMM_", "MV2_COMM_")
_KEPT_VARIABLES = frozenset(
    {
        # These describe the job and its directories, not ranks.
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
    """Return the sorted names of an outer launcher's variables, which workers must not see."""
    found = {
        name for name in names if name in _RANK_VARIABLES or name.startswith(_LAUNCHER_PREFIXES)
    }
    return tuple(sorted(found - _KEPT_VARIABLES))
