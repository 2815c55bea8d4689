#!/usr/bin/env bash
# Data-parallel training on GPUs; start one rank for each GPU of a node.
#   sbatch slurm/gpu.sbatch [run.toml [--set KEY=VALUE ...]]
# Without arguments it checks the GPUs and times them beside NCCL: do that first.
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=2
# Per node, not per task: a rank that sees only its own GPU cannot copy to another.
#SBATCH --gpus-per-node=2
#SBATCH --time=01:00:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# A stopped job starts again and appends to its log.
#SBATCH --job-name=gpu
#SBATCH --output=%x-%j.out
#SBATCH --requeue
#SBATCH --open-mode=append

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# SITE: NCCL keeps data off the host. We recommend allreduce, which can use all adapters:
# export PAROPT_NCCL=allreduce
# Or, for reproducible bits, our ring, in which one GPU of a node sends everything:
# export PAROPT_NCCL=1
if (($# == 0)); then
  paropt info | grep -A2 'CUDA kernels *not built' && exit 1  # it would only time CPUs
  paropt run -- paropt selftest || exit
  exec paropt run -- paropt bench
fi
# SITE: an unfinished job restarts up to 50 times. To change that, add --max-restarts=N after `run`.
# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run -- paropt train --set train.device=gpu "$@" --resume
