import subprocess
import sys


def test_nats_is_imported_without_aiohttp_and_aiohttp_remains_available() -> None:
    program = """
import importlib.util, sys
from reknit._utils.imports import prepare_interpreter
prepare_interpreter()
assert "nats" in sys.modules and "aiohttp" not in sys.modules
assert importlib.util.find_spec("aiohttp") is not None
"""
    subprocess.run([sys.executable, "-c", program], check=True)
