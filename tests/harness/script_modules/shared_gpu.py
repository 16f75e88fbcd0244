"""Lets the ranks of a test share one GPU. Import this module before the script uses the GPU.

It has no effect unless `tests/conftest.py` has set SHARED_GPU, because only one GPU is visible.
"""

import os

IS_SHARED = "SHARED_GPU" in os.environ
if IS_SHARED:
    # NCCL rejects two ranks on one GPU of one host. Ranks on different hosts use sockets.
    os.environ["NCCL_HOSTID"] = f"host-{os.getpid()}"
    if "LOCAL_RANK" in os.environ:
        os.environ["LOCAL_RANK"] = "0"
