#!/bin/bash
# One node of an elastic job, beside `reknit up` (docs/slurm.md). All Slurm jobs of one name train together:
#     sbatch -J NAME -p PARTITION --array=1-8 elastic.sbatch [FLAGS OF reknit run] train.py [ARGS]
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

export REKNIT_JOB=$SLURM_JOB_NAME REKNIT_NNODES=${REKNIT_NNODES:-1:${SLURM_ARRAY_TASK_COUNT:-1}}
export REKNIT_NATS=${REKNIT_NATS:-${REKNIT_HOME:-$HOME/.local/state/reknit}/up/endpoint.json}
export REKNIT_DATA_DIR=${REKNIT_DATA_DIR:-${TMPDIR:-/tmp}/reknit-data-$UID}
# One that leaves the queue when the others have completed the run ends at once.
export REKNIT_RUN_ID=${REKNIT_RUN_ID:-slurm-$SLURM_JOB_NAME}
# A new name after each requeue: it is on another machine, and is not to be held down for coming and going.
export REKNIT_NODE=slurm-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}

me=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}  # a bare number may mean a whole array
trap 'scontrol requeue "$me"' USR1  # the time limit is near
trap : TERM                         # the node gets it too, and needs time to leave
srun -c "${SLURM_CPUS_PER_TASK:-1}" reknit run "$@" &  # a step: only steps are told that a grace time begins
while wait $!; code=$?; kill -0 $! 2>/dev/null; do :; done
# Slurm does not requeue a job that ends within its grace time.
((code)) && scontrol -o show job "$me" | grep -q 'JobState=RUNNING.* PreemptTime=[0-9]' && scontrol requeue "$me"
exit $code
