"""Vectors that fill all multiprocessors give the CPU's bits, in every repetition."""

import cupy
import numpy as np
import pytest

from paropt_hpc.kernels import few_bits, index_codec, message, quantize, reduce, topk

N, BEYOND_INT32 = 12_000_037, 2**31 + 54_321


@pytest.fixture(scope="module")
def vectors():
    smooth = np.random.default_rng(0).standard_normal(N, "f4")
    smooth *= smooth * smooth
    return {"smooth": smooth, "ties": smooth.round(), "ascending": np.arange(N, dtype="f4")}


def assert_as_on_the_cpu(results):
    expected = results(np)
    for _ in range(3):  # a race shows only now and then
        for name, array in results(cupy).items():
            assert np.array_equal(array.get().view("u1"), expected[name].view("u1")), name


@pytest.mark.parametrize("k", [N // 100, N // 3])
@pytest.mark.parametrize("kind", ["smooth", "ties", "ascending"])
def test_top_k_and_its_messages(vectors, kind, k):
    def results(xp):
        found = {"residual": xp.zeros(N, "f4"), "sum": xp.zeros(N, "f4")}
        indices, values, _ = topk.select(xp.array(vectors[kind]), k, found["residual"])
        sent = message.encode(indices, quantize.encode(values, "int8"), N)
        message.decode_add(sent, found["sum"], 0.5)
        for codec in "rice", "elias_fano", "bitmap":
            found[codec] = index_codec.encode(indices, N, codec)
            found[f"decoded {codec}"] = index_codec.decode(found[codec], N, k, codec)
        return found | {"indices": indices, "values": values, "message": sent}

    assert_as_on_the_cpu(results)


@pytest.mark.parametrize("bits", few_bits.BITS)
def test_few_bits(vectors, bits):
    def results(xp):
        residual, square = (xp.zeros(few_bits.padded(N), "u2") for _ in range(2))
        sent, values = xp.zeros(few_bits.nbytes(N, bits), "u1"), xp.array(vectors["smooth"])
        for _ in range(2):
            few_bits.encode(values, residual, square, bits, sent)
            few_bits.decode(sent, square, bits, 0.25, values)
        return {"residual": residual, "square": square, "message": sent, "values": values}

    assert_as_on_the_cpu(results)


def planted(dtype):
    """Return zeros with a 3 at some places on both sides of 2**31, and the places."""
    cupy.get_default_memory_pool().free_all_blocks()
    if cupy.cuda.Device().mem_info[0] < 2 * BEYOND_INT32 * np.dtype(dtype).itemsize:
        pytest.skip("expected: this GPU has too little memory")
    places, vector = [7, 2**30, 2**31 - 1, 2**31, BEYOND_INT32 - 1], cupy.zeros(BEYOND_INT32, dtype)
    for place in places:
        vector[place : place + 1].fill(3)
    return vector, places


def test_top_k_beyond_32_bits():
    vector, places = planted("f2")
    assert topk.select(vector, len(places)).indices.get().tolist() == places


def test_a_sum_beyond_32_bits():
    vector, places = planted("f4")
    reduce.add(vector, vector)
    assert [float(vector[place]) for place in places] == [6] * len(places)
