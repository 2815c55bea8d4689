"""``paropt run``: starts a program in a Slurm job, and sees it through to its end.

`plan`, `decisions` and `job_steps` are pure: what to run, what to do next, and by which commands.
`scontrol` asks Slurm, which alone decides what nodes belong to the job. `start` prepares the
`loop`, and `failover` takes that over if its node fails. `time_limit` times the signals before the
limit, and asks `handler_probe` who would handle them. `restart_state` carries the outcome to the
next start. On each rank `rank_wrapper` starts the program, and `exit_records` holds how the ranks
have ended.

Slurm waits for and usually signals only the process that it has started, so `rank_wrapper` forwards
signals: to the command, and on to the children of shells and of processes without a handler. It
spares pipeline readers and background commands, and bypasses wrappers that would kill their child.
What remains of a rank is killed when its program ends.

Once a rank has stopped, the others have ``--signal-before``, and at least 30 s. MPICH's leftover
shared memory is removed if it is named after this job, since restarted ranks would hang on it.

Where ``srun`` starts the command without `rank_wrapper`, as with ``--multi-prog``, a failed job may
show 143, the status of the ranks that ``srun`` has terminated. The ``pmi2`` plugin answers
``MPI_Abort`` by killing all ranks, so the job shows 137, unless this package or `job_steps` records
a status.

The processes of a job pass these variables to each other:

- ``PAROPT_REQUEUES``: the job restarts itself, so a stopped run need not say how to resume.
- ``PAROPT_FIXED_NODES``: where a ``Checkpointer`` records the only number of nodes that it accepts.
- ``PAROPT_ABORT_RECORD``: where a rank records its status before ``MPI_Abort`` kills all ranks.
- ``PAROPT_RECORDS``: where a ``Checkpointer`` records that it exists, and its first step.
- ``PAROPT_STANDBY``: the orders of the standby processes.
- ``PAROPT_NODE_IS_LOST``: a command that tells a failed node from a failed simulation.
- ``PAROPT_STEP_HOSTS``: the surviving nodes, whose free cores Slurm miscounts.
- ``PAROPT_RANKS``: the rank count, in batch scripts of earlier releases.
"""
