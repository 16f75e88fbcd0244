"""Entry point of `python -m reknit.services.reduction`."""

from reknit.runtime.startup import import_nats_without_websockets

import_nats_without_websockets()

from .app import main

main()
