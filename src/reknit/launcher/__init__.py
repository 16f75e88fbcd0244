"""The *launcher*, which is the `reknit run` process of one node. Read `launcher` first.

`launcher` shows the life of the process, and uses the other modules in this order:

1. `preflight`, `storage_checks`, `job_name` (with `requeue`) and `run_spec` validate the command.
2. `submission` joins a run, or requests one from the checkpoint that `starting_point` selects.
3. `participation` follows the run while the agent trains, and `console` displays it.
   `preemption` and `host_list_watcher` poll for changes of the machines.
4. `outcome` determines how the run has ended for this node, and `summary` describes that.

A *term* is the numbered period in which one run may commit and delete the job's checkpoints. Its
launchers keep it alive by renewing *leases* (`term_lease`). An unfinished run is *interrupted* if
all of its nodes have left. A *lineage* is a chain of runs that resumed each other.

`doctor` and `dashboard` implement the commands of the same names, `slurm` implements `--slurm`, and
`subscription` implements `reknit.subscribe`. This package must not import torch.
"""
