"""Runs the `reknit` command line as `python -m reknit`."""

from .cli import main

main()
