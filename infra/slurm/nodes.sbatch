#!/bin/bash
# A multi-node Slurm job (see docs/how-to/slurm.md): sbatch -J NAME -N 4 nodes.sbatch [FLAGS OF reknit run] train.py [ARGS]
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --dependency=singleton
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

export REKNIT_JOB=$SLURM_JOB_NAME REKNIT_NNODES=${REKNIT_NNODES:-$SLURM_JOB_NUM_NODES}
export REKNIT_DATA_DIR=${REKNIT_DATA_DIR:-${TMPDIR:-/tmp}}
export ENDPOINT_FILE=${REKNIT_HOME:-$HOME/.local/state/reknit}/jobs/$REKNIT_JOB/endpoint.json
rm -f "$ENDPOINT_FILE"  # A file from a previous attempt points to a different machine.

# A job ID without the task suffix can refer to the whole job array.
export THIS_JOB=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}

requeue_for_missing_nodes() {  # SLURM_RESTART_COUNT also counts preemptions, so a file counts these requeues.
	local counter=${ENDPOINT_FILE%/*}/requeues-$SLURM_JOB_ID
	date >>"$counter" && (($(wc -l <"$counter") <= ${MAX_REQUEUES:-3})) && scontrol requeue "$THIS_JOB"
}

node() {  # The first node runs the broker on a free port. The other nodes read its address from the endpoint file.
	export REKNIT_NODE=node-$SLURM_PROCID
	if [ "$SLURM_PROCID" != 0 ]; then
		until [ -s "$ENDPOINT_FILE" ] || ((SECONDS > 120)); do sleep 0.5; done
		exec reknit run --nats "$ENDPOINT_FILE" "$@"
	fi
	trap : TERM USR1 USR2  # Slurm also signals the launcher, and this shell must outlive it.
	reknit run --standalone --host "$(hostname -I | cut -d' ' -f"${ADDRESS_NUMBER:-1}")" "$@"
	local code=$?
	# Nodes were missing for join_timeout. This node requeues the job, because srun may wait for them forever.
	((code == 69)) && requeue_for_missing_nodes
	exit $code
}

trap 'scontrol requeue "$THIS_JOB"' USR1  # Requeue shortly before the time limit.
trap : TERM                               # The nodes also receive SIGTERM and need time to save a checkpoint.
srun --no-kill --kill-on-bad-exit=0 --wait=0 -c "${SLURM_CPUS_PER_TASK:-1}" bash -c "$(declare -f node requeue_for_missing_nodes); node \"\$@\"" - "$@" &
while wait $!; code=$?; kill -0 $! 2>/dev/null; do :; done
# Slurm does not requeue a job that exits within its grace time.
((code)) && scontrol -o show job "$THIS_JOB" | grep -q 'JobState=RUNNING.* PreemptTime=[0-9]' && scontrol requeue "$THIS_JOB"
exit $code
