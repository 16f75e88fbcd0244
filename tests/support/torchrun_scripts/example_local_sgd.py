"""Runs examples/local_sgd.py with fault injection."""
from example_runner import run_example

run_example("local_sgd.py")
