"""The text of a `sitecustomize.py` that delays the monitor service."""

# Keeps the monitor service from starting until the script has failed.
SLOW_MONITOR = """
import sys, time
if "reknit.services.monitor" in sys.orig_argv:
    time.sleep(4)
"""
