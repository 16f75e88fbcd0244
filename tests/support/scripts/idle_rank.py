"""A rank without torch, for tests of the control plane.

It records its start as `scripted_rank.py` does, and exits when the file `finish` exists.
"""

import json
import os
import time
from pathlib import Path

draft = Path(f"draft-{os.getpid()}")
draft.write_text(json.dumps({"pid": os.getpid(), "environment": dict(os.environ)}))
draft.rename("started-{TORCHELASTIC_RESTART_COUNT}-{WORLD_SIZE}-{RANK}.json".format(**os.environ))
while not Path("finish").exists():
    time.sleep(0.05)
