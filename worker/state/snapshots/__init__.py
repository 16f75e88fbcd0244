"""Copies the training state to host memory, keeps it across restarts, and reads it back.

The ranks compare their tensors in groups, called *buckets*. The *holders* of a bucket are the ranks
on which it is identical. All buckets with the same holders form a *segment*, of which each holder
stores one *slice*. A *piece* is the overlap of a tensor and a slice::

    segment   |--- tensor 0 ---|------ tensor 1 ------|
    slice              |-----------------|
    pieces             |-- 0 --|--- 1 ---|

A rank's *part* of a snapshot consists of its slices, its ``Description`` and its table of DTensor
shards. With DDP on four ranks, each part has a quarter of the weights. A *copy* of a part is the
file that the rank has written, or its *replica* on another node. Checkpoints store parts too.

The interface:

* ``contents.PartContents`` is a part that has yet to be written. Each mode divides the state and
  fills the files, in ``restart/snapshots/`` and in ``ring/replica/``.
* ``background.BackgroundCopier`` writes such a part without blocking a GPU.
* ``cost.SnapshotCost`` measures the delay that this causes.
* ``inherited.InheritedSnapshots`` finds the snapshots of earlier attempts.
* ``parts`` defines the header of a part, and selects the snapshot to resume from.
* ``saved.SavedState`` reads a snapshot or a checkpoint at any world size, from one of the
  ``sources``, and through ``tensor_reads``.
* ``protocol`` is what an agent needs to hold the files.
"""
