"""Settings, the state directory, and the configuration that one reknit process passes to another.

* `settings` declares every setting, `value_types` defines their types, and `resolve` finds their
  values.
* `modes` checks that the mode of a job uses the settings that were given.
* `child_process_env` defines what the launcher passes to services and agents, and what an agent
  passes to its workers.
* `home` is the layout of the state directory, and `socket_directory` locates Unix sockets.
* `scaling_goal` parses `--autoscale`, and `host_discovery` and `host_list` parse the host list of
  `--discover`.
* `address` and `labels` parse network addresses and node labels.
"""
