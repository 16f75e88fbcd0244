"""The names of the ring worker that imports this module, which a Trainer's script cannot see."""

import json
import os

_context = json.loads(os.environ["REKNIT_WORKER"])
NAME = _context["worker"]
NODE = _context["node"]
