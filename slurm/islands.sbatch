#!/usr/bin/env bash
# A parallel search.
#   sbatch slurm/islands.sbatch search.toml --set run.parallel=4 [--set KEY=VALUE ...]
# run.parallel sizes the search for that many ranks; a resumed job keeps its value.
# For unequal durations, add --set run.asynchronous=true; rank 0 then only manages.
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# A stopped job starts again and appends to its log.
#SBATCH --job-name=islands
#SBATCH --output=%x-%j.out
#SBATCH --requeue
#SBATCH --open-mode=append

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
export PAROPT_TORCH_ENV=0  # PyTorch must not join the ranks into one training
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run -- paropt optimize "$@" --resume
