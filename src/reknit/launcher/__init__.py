"""The implementation of the `reknit` commands.

`reknit.cli` parses the arguments and calls this package.

`reknit run` starts at `run_command.run_node`, and uses these modules in order:

1. `user_script`, `job_name`, `run_spec`, `preflight` and `storage_checks` turn the settings into a
   validated description of the run.
2. `launcher` connects to a control plane from `reknit.deploy`, and drives the remaining steps.
3. `submission` starts a run or joins one. `starting_point` selects the checkpoint of a new run, and
   `term_lease` keeps other runs of the job out of its checkpoint directory.
4. While the agent runs, `observer` and `run_display` follow the run. `preemption` and
   `host_list_reporter` watch for preemption notices and changes of the host list.
5. `departure` and `outcome` determine how the run has ended, and `summary` formats the result.

`doctor` and `dashboard` implement the commands of the same names, and `subscription` implements
`reknit.subscribe`. This package must not import torch.
"""
