"""Process-level support for the agent and for the workers of both modes.

It covers running the script, signals, failure reports, liveness locks, CPU priority and memory.
"""
