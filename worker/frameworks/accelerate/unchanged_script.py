"""A script that trains with an `Accelerator` and knows nothing of reknit: it is led like one for torchrun."""

from __future__ import annotations

import functools
import importlib
import os
import re
import sys
from typing import TYPE_CHECKING

from reknit.worker.torchrun_script.recognise import sources

if TYPE_CHECKING:
    from reknit.worker.torchrun_script.run_script import Processes

_TRAINER = re.compile(rb"\b(\w*transformers|trl)\.\w*Trainer\b")
"""Another library's, with an Accelerator inside; a script may have a class of its own that is called so."""
_OTHERS = frozenset({"reknit", "lightning", "pytorch_lightning"})


def serve(script: str, module: bool = False) -> bool:
    """Run such a script as `__main__`; False if it is none.

    Args:
        script: its path, or its name if it is a `module`.
        module: see `script`.
    """
    packages, made = set[str](), False
    for text, names in sources(script, module):
        packages |= {name.partition(".")[0] for name in names}
        made |= b"Accelerator(" in text
        if _TRAINER.search(b"\n".join([text, *map(str.encode, names)])):
            return False
    if not made or "accelerate" not in packages or packages & _OTHERS:
        return False
    # by name: most scripts are none, and a worker has no time to lose
    importlib.import_module("reknit.worker.torchrun_script.run_script").run(script, module=module, prepare=_prepare)
    return True


def _prepare(processes: Processes) -> None:
    """`from accelerate import Accelerator` gives the ring's."""
    torch = importlib.import_module("torch")
    os.environ.setdefault("OMP_NUM_THREADS", str(torch.get_num_threads()))  # else Accelerate chooses another number
    if not torch.accelerator.is_available():  # as `accelerate launch --cpu` says it: else it takes itself for alone
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
    module = importlib.import_module("reknit.worker.frameworks.accelerate.accelerator")
    importlib.import_module("accelerate.local_sgd").LocalSGD = module.RefusedLocalSGD  # type: ignore[attr-defined]
    ours = module.RingAccelerator
    ours.driver = driver = processes.driver
    ours.saves = module.LeadSaves(
        lambda name: processes.others(name) if driver.steers and driver.steering else None,
        lambda: processes.ranks.zero,
    )
    processes.function = lambda function: function  # an evaluation has all batches: nobody is to be run for it
    processes.scope.how_to_evaluate = (
        "call accelerator.gather_for_metrics inside the loop over the batches, and nothing that gathers behind it "
        "(torchmetrics: sync_on_compute=False)"
    )
    shared = importlib.import_module("reknit.worker.frameworks.accelerate.shared_evaluation")
    processes.shares = functools.partial(shared.SharedEvaluation, processes.driver, processes.others)
    for name in ("accelerate", "accelerate.accelerator"):
        sys.modules[name].Accelerator = ours  # type: ignore[attr-defined]
