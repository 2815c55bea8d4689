"""The batch scripts of ``slurm/``.

``python docs/generators/slurm_templates.py slurm`` writes them.
"""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from paropt_hpc.cluster.job import MAX_RESTARTS, Array, Job
from paropt_hpc.cluster.script import KINDS, Words, compose
from paropt_hpc.runs import write_atomically

# The sizes are small, so that any cluster runs the files as they are.
_JOB = Job(Path(), Path(), nodes=2, mpi="", site={"hint": "nomultithread"})
_OWN_TASKS = (
    "# A shell from srun passes its numbers of tasks on to a job. Keep only the job's own.",
    'job=$([[ -z ${SLURM_STEP_NUM_TASKS:-} ]] || scontrol show job "$SLURM_JOB_ID")',
    "[[ $job != *NtasksPerN:B:S:C=0:* ]] || unset SLURM_NTASKS_PER_NODE",
    '[[ $job != *NumTasks=* || $job == *"NumTasks=${SLURM_NTASKS:-} "* ]] || unset SLURM_NTASKS',
)
_FILL = (
    *_OWN_TASKS,
    "# Fill the smallest node with ranks, unless sbatch was given --ntasks or --ntasks-per-node.",
    r"""cpus=$(tr , '\n' <<<"$SLURM_JOB_CPUS_PER_NODE" | cut -d'(' -f1 | sort -n | head -1)""",
    "if [[ -z ${SLURM_HINT:-} ]]; then  # as an option of sbatch, the hint would imply --ntasks",
    """  threads=$(sinfo -he -n "$SLURM_JOB_NODELIST" -o %Z | sort -n | tail -1)""",
    "  cpus=$((cpus / ${threads:-1}))",
    "  export SLURM_HINT=nomultithread",
    "fi",
    "ranks=--ntasks-per-node=${SLURM_NTASKS_PER_NODE:-$((cpus / ${SLURM_CPUS_PER_TASK:-1}))}",
    "[[ -z ${SLURM_NTASKS:-} || -n ${SLURM_NTASKS_PER_NODE:-} ]] || ranks=--ntasks=$SLURM_NTASKS",
)
# The hint alone sets SLURM_NTASKS too, to the least number of nodes.
_ONE_PER_NODE = (
    *_OWN_TASKS,
    "# SITE: the ranks of a node, unless sbatch was given --ntasks or --ntasks-per-node.",
    "ranks=--ntasks-per-node=${SLURM_NTASKS_PER_NODE:-1}",
    "((SLURM_NTASKS_PER_NODE || SLURM_NTASKS <= SLURM_JOB_NUM_NODES))"
    " || ranks=--ntasks=$SLURM_NTASKS",
)
_PARTS = (
    "# --array=0-N divides the trials anew. Other elements keep the parts of the first submission.",
    "parts=$SLURM_ARRAY_TASK_COUNT",
    "((parts > 1 && ${SLURM_ARRAY_TASK_MAX:-parts - 1} == parts - 1)) || parts=saved",
)
_RESTARTS = (
    f"# SITE: an unfinished job restarts up to {MAX_RESTARTS} times. "
    "To change that, add --max-restarts=N after `run`."
)
_FIRST_ON_GPUS = (
    "# SITE: NCCL keeps data off the host. We recommend allreduce, which can use all adapters:",
    "# export PAROPT_NCCL=allreduce",
    "# Or, for reproducible bits, our ring, in which one GPU of a node sends everything:",
    "# export PAROPT_NCCL=1",
    "if (($# == 0)); then",
    "  paropt info | grep -A2 'CUDA kernels *not built' && exit 1  # it would only time CPUs",
    "  paropt run -- paropt selftest || exit",
    "  exec paropt run -- paropt bench",
    "fi",
)


def examples() -> dict[str, str]:
    """Return the text of each file by its name; pure."""
    texts = [
        _example(
            "once",
            "[-m paropt_hpc.accel] solver.py [ARGUMENT ...]",
            "The program may use all of its time, and gets no early signal.",
            "If it resumes from checkpoints, use mpi4py.sbatch.",
            title="Any mpi4py program, run once",
            words=Words(subject='python -m mpi4py "$@"', once=True, is_mpi4py=True),
            ntasks_per_node=2,
        ),
        _example(
            "train",
            "run.toml [--set KEY=VALUE ...]",
            "On a slow network, Top-k sends 2% of the bytes of each node's sum:",
            "  --set compress.method=scaled-topk",
            "  --set exchange.hierarchical=true",
            cpus_per_task=2,
        ),
        _example(
            "gpu",
            "[run.toml [--set KEY=VALUE ...]]",
            "Without arguments it checks the GPUs and times them beside NCCL: do that first.",
            title="Data-parallel training on GPUs; start one rank for each GPU of a node",
            words=Words(subject='--set train.device=gpu "$@"', preamble=_FIRST_ON_GPUS),
            ntasks_per_node=2,
            cpus_per_task=2,  # NCCL polls on a thread of its own
            gpus_per_node=2,
        ),
        _example(
            "gossip",
            "run.toml [--set KEY=VALUE ...]",
            "With several ranks on each node, let nodes gossip, which sends less and mixes faster:",
            "  --set strategy.hierarchical=true",
            "On a slow link, send quantized differences that travel during the next step:",
            "  --set strategy.bits=4 --set strategy.overlap=true",
            "With --set strategy.topology=torus the ranks form a mesh, whatever their number.",
            words=Words(
                subject='--set strategy.name=gossip "$@"',
                option='--distribution="${SLURM_DISTRIBUTION:-block}"',
            ),
            ntasks_per_node=2,
        ),
        _example(
            "mpi4py",
            "train.py [ARGUMENT ...]",
            "A stopped job restarts, so the script needs a Checkpointer; else use once.sbatch.",
            title="An mpi4py script with ranks and OpenMP threads, on a range of nodes",
            words=Words(
                subject='python -m mpi4py "$@"',
                ranks_option='"$ranks"',
                preamble=_ONE_PER_NODE,
                is_mpi4py=True,
            ),
            max_nodes=4,
            cpus_per_task=2,
        ),
        _example(
            "pytorch",
            "train.py [ARGUMENT ...]",
            "If a node fails, the same command starts again on the others, so the script must",
            "load its checkpoint, and save one after SIGTERM: see examples/resume.py.",
            title="A PyTorch script on a range of nodes",
            words=Words(subject='python "$@"', ranks_option='"$ranks"', preamble=_ONE_PER_NODE),
            max_nodes=4,
        ),
        _example(
            "islands",
            "search.toml --set run.parallel=4 [--set KEY=VALUE ...]",
            "run.parallel sizes the search for that many ranks; a resumed job keeps its value.",
            "For unequal durations, add --set run.asynchronous=true; rank 0 then only manages.",
            title="A parallel search",
            ntasks_per_node=2,
        ),
        _example(
            "tune",
            "tune.toml [--set KEY=VALUE ...]",
            "The elements are numbered from 0. Each runs a part of the trials and learns from all;",
            "afterwards `paropt tune tune.toml --resume` combines them. Rank 0 only manages.",
            "To run a failed element again, submit it alone, as by sbatch --array=1.",
            "The default sampler needs Optuna: pip install optuna.",
            title="An array of hyper-parameter searches",
            words=Words(log="%x-%A_%a.out", parts='"$parts"', preamble=_PARTS),
            nodes=1,
            ntasks_per_node=2,
            array=Array((0, 1, 2)),
        ),
        _example(
            "bench",
            "[--collectives allreduce,gossip] [--sizes 1K:4M] [--seconds 60]",
            title="The microbenchmarks, on exclusive nodes: other jobs would change the timings",
            words=Words(subject='paropt bench "$@"', ranks_option='"$ranks"', preamble=_FILL),
            cpus_per_task=2,
            seconds=600,
            site={"exclusive": ""},
        ),
    ]
    return dict(texts)


def _example(
    name: str, usage: str, *remarks: str, title: str = "", words: Words | None = None, **size: Any
) -> tuple[str, str]:
    template = name if name in KINDS else "program"
    job = replace(_JOB, config=Path(name), template=template, **size)
    heading = [f"{title or KINDS[template].title}.", f"  sbatch slurm/{name}.sbatch {usage}"]
    words = (words or Words())._replace(sets_threads=True)
    if not words.once:
        words = words._replace(preamble=(*words.preamble, _RESTARTS))
    return f"{name}.sbatch", compose(job, [*heading, *remarks], words)


if __name__ == "__main__":
    for file, text in examples().items():
        write_atomically(Path(sys.argv[1], file), text)
