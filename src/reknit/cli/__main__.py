"""Runs the `reknit` command as `python -m reknit.cli`."""

from . import main

main()
