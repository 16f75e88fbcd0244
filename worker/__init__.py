"""The code that runs on a training node: the agent, the worker processes and their training state."""
