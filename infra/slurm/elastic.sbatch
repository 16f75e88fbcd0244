#!/bin/bash
# Runs one node of an elastic job. Requires a running `reknit up` (see docs/how-to/slurm.md). All Slurm jobs with the same name
# train together:
#     sbatch -J NAME -p PARTITION --array=1-8 elastic.sbatch [FLAGS OF reknit run] train.py [ARGS]
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

export REKNIT_JOB=$SLURM_JOB_NAME REKNIT_NNODES=${REKNIT_NNODES:-1:${SLURM_ARRAY_TASK_COUNT:-1}}
export REKNIT_NATS=${REKNIT_NATS:-${REKNIT_HOME:-$HOME/.local/state/reknit}/up/endpoint.json}
export REKNIT_DATA_DIR=${REKNIT_DATA_DIR:-${TMPDIR:-/tmp}}
# The other nodes may be queued for hours, so wait for them without a limit.
export REKNIT_RDZV_CONF=${REKNIT_RDZV_CONF:-join_timeout=0}
# The tasks of an array share a run ID, so a task that starts after the run has completed exits
# immediately. A new submission has another ID, and trains.
export REKNIT_RUN_ID=${REKNIT_RUN_ID:-slurm-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}}
# Use a new node name after each requeue, so that the node is not quarantined for flapping.
export REKNIT_NODE=slurm-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}

# A job ID without the task suffix can refer to the whole job array.
me=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
trap 'scontrol requeue "$me"' USR1  # Requeue shortly before the time limit.
trap : TERM                         # The node also receives SIGTERM and needs time to leave gracefully.
# Use srun, because Slurm signals only job steps when the grace time starts.
srun -c "${SLURM_CPUS_PER_TASK:-1}" reknit run "$@" &
while wait $!; code=$?; kill -0 $! 2>/dev/null; do :; done
# Slurm does not requeue a job that exits within its grace time.
((code)) && scontrol -o show job "$me" | grep -q 'JobState=RUNNING.* PreemptTime=[0-9]' && scontrol requeue "$me"
exit $code
