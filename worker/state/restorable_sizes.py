"""Reports that a saved state is valid only at its own world size. See docs/design/resizing.md.

The ranks report each restriction to their agents, and the job then avoids all other sizes. If the
ranks already run at another size, the report *ends the attempt*: the call never returns, and the
agent kills the rank. The job then restarts at the required size, waits for it, or fails.

All ranks must make the same calls, but only :func:`report_snapshot` runs a collective.
"""

from __future__ import annotations

from reknit.events import UsableSizes
from reknit.worker.process import usable_sizes

from .group import Group
from .items import optimizers
from .items.items import Items
from .snapshots.contents import PartContents
from .snapshots.saved import SavedState

# A source names a restriction, so that a later report can replace or lift it.
_RESUME_SOURCE = "resume"
_ACCUMULATION_SOURCE = "accumulation"
_PARTITIONS_SOURCE = "partitions"

_NOT_RESHARDABLE = (
    "parameters or optimizer states differ between ranks and are not shards of one DTensor; to "
    "resize the job, keep them equal on all ranks, or shard them with DTensor (for example, "
    "fully_shard)"
)
_INSIDE_ACCUMULATION = (
    "the latest state was saved inside a gradient accumulation, whose gradients are valid only "
    "at that world size; the job can be resized after the next optimizer step has been saved"
)


def require(world_size: int, reason: str, group: Group, *, source: str = _RESUME_SOURCE) -> None:
    """Restrict the job to one world size.

    If the group has another size, this function does not return.

    Args:
        world_size: The only usable size.
        reason: The explanation that the user sees.
        group: The current ranks.
        source: The name of the restriction. It replaces an earlier one with the same name.
    """
    usable_sizes.report(source, UsableSizes((world_size,), reason), world_size=group.size)


def enforce_saved(saved: SavedState, items: Items, group: Group) -> None:
    """Report the restrictions of a state to restore, and end an attempt that violates them."""
    _enforce_partitions(items, saved.world_size, group, is_reshardable=saved.is_reshardable)
    if not saved.header.inside_accumulation:
        return
    if not saved.header.is_result:
        require(saved.world_size, _INSIDE_ACCUMULATION, group, source=_ACCUMULATION_SOURCE)
    elif saved.resized:
        # This is the final state of a training, whose unapplied gradients scripts usually discard.
        # A restriction would be permanent, because that training takes no further snapshot.
        group.report_once(
            f"warning: a training ended inside a gradient accumulation at step {saved.step}; if "
            "the script applies these gradients later, they are weighted for the previous world "
            "size"
        )


def report_snapshot(contents: PartContents, items: Items, group: Group) -> None:
    """Report the restrictions of a snapshot that is about to be written. This is collective."""
    part = contents.part
    # The digests are equal if all ranks hold replicas or shards of one model. They differ between
    # pipeline stages, for example.
    is_reshardable = group.are_equal_on_all([part.replicated_digest, part.first_shard_digest])
    _enforce_partitions(items, group.size, group, is_reshardable=is_reshardable)
    if part.inside_accumulation and not part.is_result:
        require(group.size, _INSIDE_ACCUMULATION, group, source=_ACCUMULATION_SOURCE)
    else:
        _lift(_ACCUMULATION_SOURCE, group)


def _lift(source: str, group: Group) -> None:
    usable_sizes.report(source, usable=None, world_size=group.size)


def _enforce_partitions(
    items: Items, world_size: int, group: Group, *, is_reshardable: bool
) -> None:
    """Require ``world_size`` if the state cannot be resharded.

    This restriction is never lifted. Even if the script continues with a model that can be
    resharded, a restart first loads the final state of this one.
    """
    if items.engines():
        reason = "the state of a DeepSpeed engine cannot be resharded"
    elif any(map(optimizers.is_zero_redundancy, items.values.values())):
        reason = "the state of a ZeroRedundancyOptimizer cannot be resharded"
    elif not is_reshardable:
        reason = _NOT_RESHARDABLE
    else:
        return
    require(world_size, reason, group, source=_PARTITIONS_SOURCE)
