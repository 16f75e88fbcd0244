"""The code that runs on a training node: the agent, the workers and their training state."""
