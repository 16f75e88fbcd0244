"""Entry point of `python -m reknit.services.shards`."""

from .app import main

main()
