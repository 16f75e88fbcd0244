"""Lets a script wait until a resume from its checkpoint would have steps to compare."""

import pathlib
import time


def wait_for_step_record(checkpoint_dir: str) -> None:
    while not list(pathlib.Path(checkpoint_dir).glob("*/*/step-record")):
        time.sleep(0.01)
