"""The rules about a run that several processes share, without I/O or clocks.

Read `lifecycle.py` first, and see docs/design/membership.md.

- A *job* is a name under which *runs* follow each other.
- A *launcher* is the `reknit run` command, which every node executes.
- A run is *open* from its submission until it completes, fails or is stopped. An open run is
  *interrupted* if all of its nodes have left.
- A run's *lineage* consists of the run and the runs that it was resumed from.
- A *continuation* is a run that its surviving nodes have registered with a new event log.
- A *term* is a period in which one run, controlled by one event log, owns the job's checkpoints.
"""
