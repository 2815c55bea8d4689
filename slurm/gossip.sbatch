#!/usr/bin/env bash
# Training by gossip.
#   sbatch slurm/gossip.sbatch run.toml [--set KEY=VALUE ...]
# With several ranks on each node, let nodes gossip, which sends less and mixes faster:
#   --set strategy.hierarchical=true
# On a slow link, send quantized differences that travel during the next step:
#   --set strategy.bits=4 --set strategy.overlap=true
# With --set strategy.topology=torus the ranks form a mesh, whatever their number.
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
#SBATCH --job-name=gossip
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
# The block distribution puts most neighbours of a ring or a torus on the same node.
exec paropt run --distribution="${SLURM_DISTRIBUTION:-block}" \
  -- paropt train --set strategy.name=gossip "$@" \
  --resume
