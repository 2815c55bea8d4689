"""The garbage collector stays off during all pauses, and then is as the program had set it."""

import gc

import pytest

from paropt_hpc.comm.gpu.nccl_communicators import without_garbage_collection


@pytest.fixture(autouse=True)
def enabled_again():
    yield
    gc.enable()


def test_pauses_may_overlap_as_those_of_two_threads_do():
    first, second = without_garbage_collection(), without_garbage_collection()
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    was_enabled = gc.isenabled()
    second.__exit__(None, None, None)
    assert not was_enabled
    assert gc.isenabled()


@pytest.mark.parametrize("is_enabled", [False, True])
def test_the_setting_of_the_program_returns_after_an_error(is_enabled):
    if not is_enabled:
        gc.disable()
    with pytest.raises(MemoryError), without_garbage_collection():
        raise MemoryError
    assert gc.isenabled() == is_enabled
