# Trains an unchanged Trainer as a managed spot job of SkyPilot. In the repository:
#
#     export REKNIT_SECRET=$(openssl rand -hex 32)    # Keep it, to read the job's messages and logs later.
#     sky jobs launch infra/skypilot/spot.yaml --secret REKNIT_SECRET --env CHECKPOINT_DIR=s3://bucket/runs
#
# When the job has completed, on any machine with access to the bucket:
#
#     reknit download --job finetune --checkpoint-dir s3://bucket/runs --to model
#
# No cloud has run this recipe. It has only been checked with the parser of SkyPilot 0.15.0, and against its documentation.
#
# After the preemption of any node, SkyPilot replaces all of them. The new nodes resume from reknit's latest checkpoint, which
# it also writes whenever the Trainer saves. Between preemptions, reknit replaces failed workers without SkyPilot.

name: finetune
workdir: .
num_nodes: 2

resources:
  # For another cloud, also change --preempt-url, the bucket and the extra `s3`.
  infra: aws
  # Name one model, because all workers of a ring must compute identical weights.
  accelerators: L4:1
  use_spot: true
  job_recovery:
    # A node exits after a preemption notice while its machine is still up, which SkyPilot would take for a failure of the
    # script. These are reknit's codes for missing nodes, an unreachable store or broker, and a graceful departure.
    recover_on_exit_codes: [69, 75, 143]

envs:
  # Choose a new name for each experiment. A completed job is not trained again.
  JOB: finetune
  # A prefix in an existing bucket that the nodes may write. Do not mount the bucket.
  CHECKPOINT_DIR: null

secrets:
  # Each recovery receives the same value. The nodes admit each other with it, and it protects the job's history.
  REKNIT_SECRET: null

setup: |
  set -e
  # reknit needs Python 3.11 or later, which the image may lack.
  pip install uv
  uv venv --python 3.12 --allow-existing ~/venv
  uv pip install --python ~/venv/bin/python -c constraints.txt '.[examples,transformers,s3]'

# The nodes find each other through the bucket, and --slots keeps the global batch at any number of nodes.
run: |
  : "${REKNIT_SECRET:?pass it with --secret}"
  exec ~/venv/bin/reknit run --ring --attach --job "$JOB" --checkpoint-dir "$CHECKPOINT_DIR" \
    --nnodes 1:8 --nproc-per-node gpu --slots 8 --preempt-url aws \
    examples/finetune.py --steps 2000
