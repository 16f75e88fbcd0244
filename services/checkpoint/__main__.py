"""Entry point of `python -m reknit.services.checkpoint`."""

from reknit._utils.imports import import_nats_without_websockets

import_nats_without_websockets()

from .app import main

main()
