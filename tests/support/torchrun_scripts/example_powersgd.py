"""Runs examples/powersgd.py with fault injection."""
from example_runner import run_example

run_example("powersgd.py")
