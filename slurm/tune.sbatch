#!/usr/bin/env bash
# An array of hyper-parameter searches.
#   sbatch slurm/tune.sbatch tune.toml [--set KEY=VALUE ...]
# The elements are numbered from 0. Each runs a part of the trials and learns from all;
# afterwards `paropt tune tune.toml --resume` combines them. Rank 0 only manages.
# To run a failed element again, submit it alone, as by sbatch --array=1.
# The default sampler needs Optuna: pip install optuna.
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
#SBATCH --array=0-2
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# A stopped job starts again and appends to its log.
#SBATCH --job-name=tune
#SBATCH --output=%x-%A_%a.out
#SBATCH --requeue
#SBATCH --open-mode=append

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
export PAROPT_TORCH_ENV=0  # PyTorch must not join the ranks into one training
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# --array=0-N divides the trials anew. Other elements keep the parts of the first submission.
parts=$SLURM_ARRAY_TASK_COUNT
((parts > 1 && ${SLURM_ARRAY_TASK_MAX:-parts - 1} == parts - 1)) || parts=saved
# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run \
  -- paropt tune "$@" \
  --resume --set tune.part="$SLURM_ARRAY_TASK_ID" --set tune.parts="$parts"
