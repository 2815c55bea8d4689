"""``paropt_hpc.tuning`` of release 2dad7c3, on today's scheduler and samplers.

Its trials have a budget, and its table is ``trials.jsonl``. Neither has a successor, so that such a
tuning continues in its own format.
"""
