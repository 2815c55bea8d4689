"""A value assigned through an old module path reaches the code that reads it."""

from importlib import import_module
from unittest import mock

import pytest


@pytest.mark.filterwarnings("ignore")
def test_a_patch_of_an_old_module_acts_and_is_undone():
    new = pytest.importorskip("paropt_hpc.torch.backend.timeouts")
    old, before = import_module("paropt_hpc.torch.timeouts"), new.NOTICE_SECONDS
    with mock.patch.object(old, "NOTICE_SECONDS", 0.05):
        assert old.NOTICE_SECONDS == new.NOTICE_SECONDS == 0.05
    assert old.NOTICE_SECONDS == new.NOTICE_SECONDS == before
