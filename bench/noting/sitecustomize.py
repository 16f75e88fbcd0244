"""Notes what happens in a process, where `PYTHONPATH` names this folder: Python imports this file by its name.

    BENCH_NOTES=FILE    when it hears of a world: `pid`, `seq` in the log, `time` (wall)

The process is not changed otherwise, and nothing is imported here that it would not import itself.
"""

import importlib.abc
import importlib.util
import json
import os
import sys
import time

_WORLD = ".world.changed"


class _WhenImported(importlib.abc.MetaPathFinder):
    """Lets a module be imported as ever, then does something with it."""

    def __init__(self, name, call):
        self._name, self._call = name, call

    def find_spec(self, fullname, path, target=None):  # noqa: ARG002
        if fullname != self._name:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(fullname)
        run = spec.loader.exec_module

        def run_and_note(module):
            run(module)
            self._call(module)

        spec.loader.exec_module = run_and_note
        return spec


def _note(file, text):
    number = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)  # a fork has no file of its parent's
    os.write(number, text.encode())
    os.close(number)


def _note_arrivals(module):
    notes, follow = os.environ["BENCH_NOTES"], module.Follow
    taken = follow._on_live  # noqa: SLF001 - where messages come in; nothing outside tells of it

    def noted(self, message):
        if message.subject.endswith(_WORLD):
            at = time.time()
            line = {"pid": os.getpid(), "seq": int(message.headers["Nats-Sequence"]), "time": at}
            _note(notes, json.dumps(line) + "\n")
        taken(self, message)

    follow._on_live = noted  # noqa: SLF001


if os.environ.get("BENCH_NOTES"):
    sys.meta_path.insert(0, _WhenImported("reknit.bus.follow", _note_arrivals))
