"""Mounts a file system that accepts requests but never replies, which defeats SIGKILL.

It prints a line when it is mounted, and one for each request. Run it under `unshare --mount`.
"""

import ctypes
import os
import signal
import struct
import sys

PR_SET_PDEATHSIG = 1
REQUEST_BYTES = 1 << 20

ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=40777,user_id=0,group_id=0,allow_other".encode()
assert ctypes.CDLL(None).mount(b"unresponsive", sys.argv[1].encode(), b"fuse", 0, options) == 0
request_id = os.read(device, REQUEST_BYTES)[8:16]
# The reply to FUSE_INIT, in version 7.22 of the protocol.
os.write(device, struct.pack("<Ii8s4I2HI", 40, 0, request_id, 7, 22, 0, 0, 0, 0, 4096))
os.write(1, b"mounted\n")
while os.read(device, REQUEST_BYTES):
    os.write(1, b"request\n")
