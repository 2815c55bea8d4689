"""The real NVRTC compiles the kernels, and our calls have the types of NVIDIA's headers."""

import ctypes
import re
import sys
from pathlib import Path

import pytest

from paropt_hpc.kernels import nvrtc as module
from paropt_hpc.kernels.gpu import driver
from paropt_hpc.kernels.nvrtc import Nvrtc

pytestmark = pytest.mark.medium

KERNELS = list(driver.KERNELS.values())
NO_STACK = "0 bytes stack frame, 0 bytes spill stores, 0 bytes spill loads"


def stack_usage(compiled):
    return set(re.findall(r"\d+ bytes stack frame.*", compiled.log))


@pytest.fixture(scope="module", params=[pytest.param(12, marks=pytest.mark.slow), 13])
def nvrtc(request):
    return Nvrtc(request.param)


@pytest.mark.slow
def test_all_variants_compile_from_sm_75_to_the_newest_without_spills(nvrtc):
    architectures = [one for one in nvrtc.architectures() if one >= 75]
    assert architectures[0] == 75
    assert architectures[-1] >= (121 if nvrtc.version.startswith("13") else 90)
    for capability in architectures:
        compiled = nvrtc.compile(KERNELS, capability, "--ptxas-options=-v")
        assert compiled.image.startswith(b"\x7fELF")
        assert len({name for name in compiled.symbols.values() if name in compiled.image}) == 46
        assert "warning" not in compiled.log
        assert stack_usage(compiled) == {NO_STACK}


def test_the_kernels_for_tables_of_ranges_compile_without_spills(nvrtc, monkeypatch):
    folder = Path(__file__).parents[2] / "csrc"  # an installed package lacks these sources
    sources = {str(one.relative_to(folder)): one.read_text() for one in folder.rglob("*.[ch][up]*")}
    monkeypatch.setattr(module, "_sources", lambda: sources)
    monkeypatch.setattr(
        module, "_MAIN", b'#include "cuda/topk_encode.cu"\n#include "cuda/topk_decode.cu"'
    )
    own, kernels = "paropt::cuda::ranges::", []
    for real, index in ("float", "unsigned"), ("double", "std::uint64_t"):
        types = f"{real}, {index}"
        for name in "mean_square", "scale", "measure", "header", "indices", "values", "seal":
            kernels.append(f"{own}{name}_kernel<{types}>")
        table = f"{real}, {own}Job<{types}>"
        for name in "sample", "narrow", "count", "write":
            kernels.append(f"{own}selection::{name}_kernel<{table}>")
        kernels += [
            f"{own}selection::collect_kernel<{table}, {adds}>" for adds in ("true", "false")
        ]
        kernels.append(f"{own}windows_kernel<{real}>")
    compiled = nvrtc.compile(kernels, 80, "--ptxas-options=-v")
    assert all(name in compiled.image for name in compiled.symbols.values())
    assert "warning" not in compiled.log
    assert stack_usage(compiled) == {NO_STACK}


def test_a_newer_gpu_gets_ptx_that_rounds_as_the_reference(nvrtc):
    image = nvrtc.compile(KERNELS, 990).image
    assert image.endswith(b"\0")
    assert f".target sm_{nvrtc.architectures()[-1]}".encode() in image
    assert b"div.rn.f32" in image
    assert not re.search(rb"fma\.|\.approx|\.ftz|div\.full|\b(mul|add)\.f32", image)


def test_nvrtc_12_accepts_the_source():
    """It is stricter than its successor, and its other tests are slow."""
    compiled = Nvrtc(12).compile(KERNELS, 990)
    assert all(name in compiled.image for name in compiled.symbols.values())
    assert "warning" not in compiled.log


def test_failures_name_their_cause(nvrtc):
    with pytest.raises(RuntimeError, match="does not compile for sm_35"):
        nvrtc.compile(KERNELS, 35)
    with pytest.raises(RuntimeError, match=r"(?s)cannot compile the kernels.*missing_kernel"):
        nvrtc.compile(["missing_kernel"], 80)
    with pytest.raises(OSError, match=r"libnvrtc\.so\.1\b"):
        Nvrtc(1)


def kind_of(declaration):
    if "*" in declaration or re.search(
        r"CU(context|module|function|stream)|nvrtcProgram", declaration
    ):
        return "pointer"
    return "unsigned" if "unsigned" in declaration else "int"


@pytest.mark.parametrize(
    ("header", "signatures"), [("cuda.h", driver.SIGNATURES), ("nvrtc.h", module.SIGNATURES)]
)
def test_our_calls_have_the_parameters_of_the_headers(header, signatures):
    path = next(
        one for folder in sys.path for one in Path(folder).glob(f"nvidia/*/include/{header}")
    )
    text = re.sub(r"(?s)/\*.*?\*/", "", path.read_text())
    for symbol, ours in signatures.items():
        name = symbol.removesuffix("_v2")
        renamed = re.findall(rf"#define {name} +(?:__CUDA_API_PT\w\w\()?(\w+)", text)
        assert (renamed or [name])[0] == symbol
        declared = re.search(rf"(?:CUresult CUDAAPI|nvrtcResult) {name}\((.*?)\)", text, re.DOTALL)
        kinds = {ctypes.c_int: "int", ctypes.c_uint: "unsigned"}
        assert [kinds.get(one, "pointer") for one in ours] == list(
            map(kind_of, declared[1].split(","))
        )
    for name, number in {
        "MULTIPROCESSOR_COUNT": driver._MULTIPROCESSORS,
        "COMPUTE_CAPABILITY_MAJOR": driver._MAJOR,
        "COMPUTE_CAPABILITY_MINOR": driver._MINOR,
    }.items():
        assert header != "cuda.h" or f"CU_DEVICE_ATTRIBUTE_{name} = {number}," in text
