"""The implementation of the `reknit` commands.

`reknit.cli` parses the arguments and calls this package.

`reknit run` starts at `launcher.run_node`, and uses these modules in order:

1. `torchrun_flags`, `user_script`, `run_spec` and `preflight` turn the settings into a validated
   run description.
2. `rendezvous`, `broker_lookup`, `embedded_broker` and `control_plane` find or start the broker and
   the services.
3. `submission` starts a run or joins one.
4. `process_supervisor` starts the agent and restarts processes that exit. `preemption` and
   `host_list_reporter` watch for preemption notices and changes of the host list.
5. `observer` and `progress` display the run, and `outcome` summarizes it.

Other commands use `shared_control_plane` (`up` and `down`), `doctor` and `dashboard`.
Commands that inspect or change a job reach it through `job_reader`.
All terminal output goes through `output`. This package must not import torch.
"""
