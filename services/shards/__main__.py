"""`python -m reknit.services.shards`."""

from reknit.runtime.unused_imports import left_out

with left_out():
    from .app import main

main()
