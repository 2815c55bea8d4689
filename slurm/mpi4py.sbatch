#!/usr/bin/env bash
# An mpi4py script with ranks and OpenMP threads, on a range of nodes.
#   sbatch slurm/mpi4py.sbatch train.py [ARGUMENT ...]
# A stopped job restarts, so the script needs a Checkpointer; else use once.sbatch.
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2-4
# The CPUs of a node: --cpus-per-task times the --ntasks-per-node of paropt run.
# With #SBATCH --ntasks-per-node, Slurm would give only the minimum of nodes.
#SBATCH --mincpus=2
#SBATCH --cpus-per-task=2
#SBATCH --time=01:00:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# A stopped job starts again and appends to its log; it outlives a failed node.
#SBATCH --job-name=mpi4py
#SBATCH --output=%x-%j.out
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
export PAROPT_TORCH_ENV=0  # PyTorch must not join the ranks into one training
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# A shell from srun passes its numbers of tasks on to a job. Keep only the job's own.
job=$([[ -z ${SLURM_STEP_NUM_TASKS:-} ]] || scontrol show job "$SLURM_JOB_ID")
[[ $job != *NtasksPerN:B:S:C=0:* ]] || unset SLURM_NTASKS_PER_NODE
[[ $job != *NumTasks=* || $job == *"NumTasks=${SLURM_NTASKS:-} "* ]] || unset SLURM_NTASKS
# SITE: the ranks of a node, unless sbatch was given --ntasks or --ntasks-per-node.
ranks=--ntasks-per-node=${SLURM_NTASKS_PER_NODE:-1}
((SLURM_NTASKS_PER_NODE || SLURM_NTASKS <= SLURM_JOB_NUM_NODES)) || ranks=--ntasks=$SLURM_NTASKS
# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run "$ranks" -- python -m mpi4py "$@"
