"""Stored checkpoints: their format, and how they are committed, found, read and deleted.

    <checkpoint_dir>/<job>/
        step-00000120-<id>/
            chunk-00000-<worker>.safetensors …   the data
            index-<worker>.msgpack               the header of each rank's part
            .reports/<worker>.json               each writer's list of its files, until the commit
            manifest.json                        written last, which commits the checkpoint
            pinned                               optional; exempts the checkpoint from retention
            step-record                          optional; the digests of the following steps
        base/<hash>.safetensors …                chunks of frozen weights, which checkpoints share
        run-records/                             terms, leases, inputs and rollbacks; see `commit`
        outputs/                                 copies of a Trainer's files; see `outputs`
        numbers/                                 the commit order, only in an object store

Writers call `chunks.write_chunk` and `directory.write_report`, and one of them `commit.commit`.
A resume calls `lookup.read_latest_on_all_ranks`, and reads `chunks.StoredData`. Commands use
`local_cache.list_checkpoints`, `lookup.find` and `export`. The checkpoint service deletes what
`policy.find_deletable` returns. `manifest`, `description`, `lineage` and `policy` are pure, and
only `codec` and `export` import torch.

* The *ancestors* of a run are the runs that it was resumed from, directly or indirectly. Together
  with the run, they form its *lineage*.
* A *term* is a numbered period in which one run and one broker own the job's checkpoints.
* A checkpoint is *late* if it was committed after its term, and *abandoned* if a rollback has
  returned to an earlier one. A resume ignores both kinds.
* A checkpoint is *finite* if its weights contain no NaN or Inf. It is *regular*, and counts toward
  `--keep`, if it is finite and was not saved after a failure.
* A *saver* is a process that writes an in-memory snapshot to storage without running the script.
"""
