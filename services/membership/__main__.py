"""Entry point of `python -m reknit.services.membership`."""

from .app import main

main()
