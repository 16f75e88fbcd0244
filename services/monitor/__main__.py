"""Entry point of `python -m reknit.services.monitor`."""

from .app import main

main()
