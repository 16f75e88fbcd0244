#!/bin/bash
# Runs one reduction server for a job of elastic.sbatch (see docs/how-to/slow-networks.md):
#     sbatch -J NAME-reduction -p PARTITION --array=1-4 reduction.sbatch --job NAME [FLAGS OF reknit service reduction]
# The Slurm job name must differ from NAME, because the autoscaler counts all Slurm jobs with that name as nodes.
# The server keeps running after the training has completed, so stop it with `scancel -n NAME-reduction`.
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=2
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

# Like the nodes, the server finds the broker and the job's secret in the shared state directory.
export REKNIT_NATS=${REKNIT_NATS:-${REKNIT_HOME:-$HOME/.local/state/reknit}/up/endpoint.json}

# A job ID without the task suffix can refer to the whole job array.
me=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
trap 'scontrol requeue "$me"' USR1  # Requeue shortly before the time limit.
trap : TERM                         # The server also receives SIGTERM and needs time to drain.
# Use srun, because Slurm signals only job steps when the grace time starts.
srun -c "${SLURM_CPUS_PER_TASK:-1}" reknit service reduction --name "slurm-$SLURM_JOB_ID-rs" "$@" &
while wait $!; code=$?; kill -0 $! 2>/dev/null; do :; done
# Slurm does not requeue a job that exits within its grace time. A drained server exits with code 0.
scontrol -o show job "$me" | grep -q 'JobState=RUNNING.* PreemptTime=[0-9]' && scontrol requeue "$me"
exit $code
