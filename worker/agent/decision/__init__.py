"""The decisions of the agent, as pure functions. `decide.py` is the entry point."""
