"""The parts of the package in which tests/mutate.py plants faults, and their quick tests.

A part maps patterns of source files to jobs. A job is a number of ranks, or 0 for no launcher, and
paths below tests/.
"""

WHOLE_RUN = 6, "mpi/averaging/test_whole_run.py"
TIMES_OF_COMMANDS = 2, "mpi/test_times_of_commands.py"

PARTS = {
    "averaging": {
        "averaging/**/*.py": [
            (2, "mpi/averaging mpi/exchange/test_nonfinite.py mpi/test_mistakes_in_own_loop.py"),
            (0, "unit/averaging unit/experiments/test_advisor.py"),
            (2, "torch/ranks/averaging"),
            WHOLE_RUN,
            (3, "mpi/averaging"),
        ]
    },
    "exchange": {
        "exchange/**/*.py": [
            (2, "mpi/exchange mpi/test_exchange.py mpi/test_sparse_allreduce.py mpi/averaging"),
            (0, "unit/exchange unit/averaging unit/kernels/test_low_rank.py"),
            (0, "compat/test_trainings.py"),
            (3, "mpi/exchange/hierarchical mpi/exchange/topk mpi/test_sparse_allreduce.py"),
            WHOLE_RUN,
        ]
    },
    "gossip": {
        "gossip/**/*.py": [
            (2, "mpi/gossip mpi/test_gossip.py mpi/test_gossip_in_own_loop.py mpi/averaging"),
            (0, "unit/gossip compat/test_trainings.py"),
            (3, "mpi/gossip"),
            WHOLE_RUN,
        ]
    },
    "accel": {"accel/**/*.py": [(2, "mpi/accel"), (0, "unit/accel")]},
    "metaheuristics": {
        "metaheuristics/**/*.py": [
            (0, "unit/metaheuristics"),
            (2, "mpi/test_search.py mpi/test_minimise.py mpi/test_trials.py"),
        ]
    },
    "checkpoints": {
        "checkpointing/*.py": [
            (0, "unit/checkpointing"),
            (2, "mpi/checkpointing"),
            (3, "mpi/checkpointing"),
            (2, "torch/ranks/test_checkpoint_states.py"),
            WHOLE_RUN,
        ],
        "runs/checkpoint.py runs/save_policy.py runs/formats.py runs/*_lock.py": [
            (0, "unit/runs unit/checkpointing"),
            (2, "mpi/checkpointing mpi/test_resume.py"),
            (3, "mpi/checkpointing"),
        ],
    },
    "reports": {
        "averaging/report/*.py comm/zero_estimate.py": [
            (0, "unit/averaging/report unit/experiments/test_advisor.py unit/cli/test_advise.py"),
            (2, "mpi/averaging/report mpi/test_zero_estimate.py mpi/test_times_of_steps.py"),
        ],
        "accel/profile*.py": [
            (0, "unit/accel/test_profile.py"),
            (2, "mpi/accel"),
        ],
        "experiments/analysis.py experiments/report_pages.py experiments/diagnosis.py": [
            (0, "unit/experiments unit/cli/test_experiment.py"),
        ],
        "bench/terminal_output.py bench/output.py bench/*tables.py bench/mpi_advice.py": [
            (0, "unit/bench unit/cli/test_bench.py"),
            (2, "mpi/test_bench.py mpi/test_bench_methods.py"),
            TIMES_OF_COMMANDS,
        ],
    },
    "charts": {
        "plotting/*.py bench/chart.py": [
            (0, "unit/plotting unit/bench unit/experiments"),
        ],
    },
    "commands": {
        "cli/*.py": [(0, "unit/cli"), (0, "unit/cluster"), TIMES_OF_COMMANDS],
    },
}
