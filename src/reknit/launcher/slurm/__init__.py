"""Implements `reknit run --slurm`, which takes its settings from Slurm and requeues the job.

Each node calls `Allocation.configure` before its run, and `Allocation.finish` after it. The batch
script dies with the first node, so any node must be able to requeue. The nodes agree through a
*record* of each allocation, which is stored next to the checkpoints. Only the node that writes the
record requeues the job. The records of earlier allocations count the requeues, and list the bad
nodes to exclude. The *notice* is the time from Slurm's SIGTERM to the job's time limit.

Slurm's controller cannot serve all nodes of a large job at once. The nodes therefore take *turns*:
each waits a second longer than the previous one, and queries it only if no earlier node has
stored the result. Only the first three nodes, the *watchers*, query it after an outage or a signal.

Read `allocation` first. `job` runs Slurm's commands, `records` stores the records, and `policy`
decides whether a requeue helps. See docs/how-to/slurm.md.
"""
