"""Entry point of `python -m reknit.services.monitor`."""

from reknit._utils.imports import prepare_interpreter

prepare_interpreter()

from .app import main

main()
