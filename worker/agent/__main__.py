"""Entry point of `python -m reknit.worker.agent`.

The agent reads its configuration from REKNIT_AGENT.
"""

from __future__ import annotations

import sys

if not sys.flags.safe_path and sys.path:
    # `-m` searches the working directory first, where a user's queue.py would shadow the standard
    # library.
    del sys.path[0]

from .startup import main

if __name__ == "__main__":
    main()
