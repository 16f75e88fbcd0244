"""What `reknit run` does on a node: checks, enters the job, starts the agent, shows progress, sums up the end."""
