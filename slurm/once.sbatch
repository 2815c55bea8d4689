#!/usr/bin/env bash
# Any mpi4py program, run once.
#   sbatch slurm/once.sbatch [-m paropt_hpc.accel] solver.py [ARGUMENT ...]
# The program may use all of its time, and gets no early signal.
# If it resumes from checkpoints, use mpi4py.sbatch.
#
# SITE: the size of the job. Each rank starts one thread for each of its CPUs.
#SBATCH --nodes=2
# One rank per node, unless you enable this line or give sbatch --ntasks.
##SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
# SITE: what your cluster asks for. A line counts if it begins with a single #.
##SBATCH --partition=NAME
##SBATCH --account=NAME
#SBATCH --hint=nomultithread
# The job never starts again, not even after a preemption or a failed node.
#SBATCH --job-name=once
#SBATCH --output=%x-%j.out
#SBATCH --no-requeue

unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1
[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS=${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}
export PAROPT_TORCH_ENV=0  # PyTorch must not join the ranks into one training
# SITE: what your cluster needs before Python starts, such as module load.
# module load python openmpi
# source ~/paropt/bin/activate

# `paropt run` takes the place of srun. With exec it gets the signals for this script.
exec paropt run --once -- python -m mpi4py "$@"
