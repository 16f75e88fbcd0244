"""A program that converts a configuration of ``accelerate launch`` to environment variables.

The launcher runs it in a separate process, because Accelerate imports torch. Its arguments are the
configuration file and the path to which it writes the result as JSON.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]  # Accelerate depends on it.
from accelerate import utils
from accelerate.commands import launch

from reknit._utils.errors import UsageError
from reknit.worker.state.items import _compat

_RENDEZVOUS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")


def read(path: str) -> dict[str, Any]:
    """Return the variables and the job size that ``accelerate launch`` would use."""
    _check_fields(path)
    args, config = _compat.launch_arguments(launch, path)
    if args.tpu or config.compute_environment != utils.ComputeEnvironment.LOCAL_MACHINE:
        raise UsageError("reknit cannot start jobs on TPUs or on SageMaker")

    machines = max(1, args.num_machines)
    processes = None  # A file may leave the number to the command line.
    if config.distributed_type == utils.DistributedType.NO:
        processes = 1
    elif config.num_processes > 0:
        processes = max(1, config.num_processes // machines)

    environment = {
        name: value
        for name, value in _environment(args).items()
        if os.environ.get(name) != value and name not in _RENDEZVOUS_VARIABLES
    }
    return {"environment": environment, "machines": machines, "processes_per_machine": processes}


def _check_fields(path: str) -> None:
    """Name the mistakes that Accelerate ignores, or for which its errors have no cause."""
    text = Path(path).read_text(encoding="utf-8")
    try:
        fields = json.loads(text) if path.endswith(".json") else yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise UsageError(" ".join(str(error).split())) from None  # The launcher shows one line.
    if not isinstance(fields, dict):
        raise UsageError("the file is empty, or has no `key: value` lines")
    if fields.get("distributed_type") is None:
        raise UsageError("distributed_type must have a value, such as MULTI_GPU, FSDP or 'NO'")
    for name in ("num_machines", "num_processes"):
        if not isinstance(fields.get(name, 1), int):
            raise UsageError(f"{name} must be an integer without quotes")


def _environment(args: Any) -> dict[str, str]:
    # reknit connects the nodes, so Accelerate must not require an address, a free port or mpirun.
    args.num_machines = 1
    args.main_process_port = 0
    args.mpirun_hostfile = None

    environment: dict[str, str]
    if args.use_deepspeed:
        _, environment = utils.prepare_deepspeed_cmd_env(args)
    elif args.use_fsdp or args.use_megatron_lm or args.multi_gpu:
        environment = utils.prepare_multi_gpu_env(args)
    else:
        _, environment = utils.prepare_simple_launcher_cmd_env(args)
        return environment

    if not utils.check_cuda_p2p_ib_support():
        environment.setdefault("NCCL_P2P_DISABLE", "1")
        environment.setdefault("NCCL_IB_DISABLE", "1")
    return environment


if __name__ == "__main__":
    config_path, result_path = sys.argv[1:]
    Path(result_path).write_text(json.dumps(read(config_path)), encoding="utf-8")
