#!/usr/bin/env bash
# Data-parallel training on CPUs, MPI times OpenMP.
#   sbatch slurm/train.sbatch run.toml [--set KEY=VALUE ...]
# On a slow network, Top-k sends 2% of the bytes of each node's sum:
#   --set compress.method=scaled-topk
#   --set exchange.hierarchical=true
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --time=01:00:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# A stopped job starts again and appends to its log.
#SBATCH --job-name=train
#SBATCH --output=%x-%j.out
#SBATCH --requeue
#SBATCH --open-mode=append

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run -- paropt train "$@" --resume
