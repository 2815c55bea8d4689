"""What the ranks of an `Averager` learn of each other."""

import pytest

from paropt_hpc.averaging.agreement import Samples, completed, tally
from paropt_hpc.averaging.arrays.specs import ArraySpec
from paropt_hpc.errors import ConfigError

pytestmark = pytest.mark.ranks(2, 3)


def test_every_rank_learns_all_arrays(comm):
    forms = {f"[{rank}]": ArraySpec((rank, 2), "float32", "numpy") for rank in range(comm.size)}
    own, saved = f"[{comm.rank}]", {"[9]": ArraySpec((), "float64")}
    found = completed(comm, {own: forms[own]}, saved, tensors=True)
    assert found == forms | {"[9]": ArraySpec((), "float64", "numpy")}


def test_samples_are_summed_and_any_rank_sets_a_flag(comm):
    samples, flags = tally(comm, Samples(comm.rank + 1), [comm.rank == 0, False])
    assert (samples.total, flags.tolist()) == (sum(range(comm.size + 1)), [True, False])
    with pytest.raises(ConfigError, match="one of them more than 0"):
        tally(comm, Samples(0), [])
