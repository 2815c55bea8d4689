#!/usr/bin/env bash
# The microbenchmarks, on exclusive nodes: other jobs would change the timings.
#   sbatch slurm/bench.sbatch [--collectives allreduce,gossip] [--sizes 1K:4M] [--seconds 60]
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2
#SBATCH --cpus-per-task=2
#SBATCH --time=00:10:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --exclusive
# A stopped job starts again and appends to its log.
#SBATCH --job-name=bench
#SBATCH --output=%x-%j.out
#SBATCH --requeue
#SBATCH --open-mode=append

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# A shell from srun passes its numbers of tasks on to a job. Keep only the job's own.
job=$([[ -z ${SLURM_STEP_NUM_TASKS:-} ]] || scontrol show job "$SLURM_JOB_ID")
[[ $job != *NtasksPerN:B:S:C=0:* ]] || unset SLURM_NTASKS_PER_NODE
[[ $job != *NumTasks=* || $job == *"NumTasks=${SLURM_NTASKS:-} "* ]] || unset SLURM_NTASKS
# Fill the smallest node with ranks, unless sbatch was given --ntasks or --ntasks-per-node.
cpus=$(tr , '\n' <<<"$SLURM_JOB_CPUS_PER_NODE" | cut -d'(' -f1 | sort -n | head -1)
if [[ -z ${SLURM_HINT:-} ]]; then  # as an option of sbatch, the hint would imply --ntasks
  threads=$(sinfo -he -n "$SLURM_JOB_NODELIST" -o %Z | sort -n | tail -1)
  cpus=$((cpus / ${threads:-1}))
  export SLURM_HINT=nomultithread
fi
ranks=--ntasks-per-node=${SLURM_NTASKS_PER_NODE:-$((cpus / ${SLURM_CPUS_PER_TASK:-1}))}
[[ -z ${SLURM_NTASKS:-} || -n ${SLURM_NTASKS_PER_NODE:-} ]] || ranks=--ntasks=$SLURM_NTASKS
# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run "$ranks" -- paropt bench "$@"
