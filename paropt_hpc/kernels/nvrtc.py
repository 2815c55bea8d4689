"""Compiles the CUDA kernels of `compress_gradients` at run time, by NVIDIA's library NVRTC.

PyTorch's wheels for CUDA bring that library, so a node needs neither nvcc nor a C++ compiler. The
source is that of `_cuda`. `paropt_hpc.kernels.gpu.driver` loads and launches the result.
"""

import ctypes
import sys
from collections.abc import Sequence
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_void_p
from pathlib import Path
from typing import Any, NamedTuple

_MAIN = b"""
#include "cuda/few_bits.cu"
#include "cuda/low_rank.cu"
#include "cuda/low_rank_messages.cu"
"""
# NVRTC has no standard library, so these stand in for the little that the kernels use of it.
_STANDARD = {
    "cuda_runtime.h": "",
    "cstddef": "namespace std { using size_t = decltype(sizeof 0); }",
    "cstring": "namespace std { using ::memcpy; }",
    "cstdint": """namespace std {
        using uint8_t = unsigned char; using uint16_t = unsigned short; using int32_t = int;
        using uint32_t = unsigned; using uint64_t = unsigned long long;
        using int8_t = signed char; using uintptr_t = uint64_t; }""",
    "type_traits": """namespace std {
        template <class, class> constexpr bool is_same_v = false;
        template <class T> constexpr bool is_same_v<T, T> = true;
        template <bool, class A, class> struct conditional { using type = A; };
        template <class A, class B> struct conditional<false, A, B> { using type = B; };
        template <bool c, class A, class B>
        using conditional_t = typename conditional<c, A, B>::type; }""",
}
_OPTIONS = ("--std=c++17", "--fmad=false")  # a fused multiply-add would round differently

SIGNATURES: dict[str, tuple[Any, ...]] = {
    "nvrtcVersion": (POINTER(c_int), POINTER(c_int)),
    "nvrtcGetNumSupportedArchs": (POINTER(c_int),),
    "nvrtcGetSupportedArchs": (POINTER(c_int),),
    "nvrtcCreateProgram": (POINTER(c_void_p), c_char_p, c_char_p, c_int, *[POINTER(c_char_p)] * 2),
    "nvrtcAddNameExpression": (c_void_p, c_char_p),
    "nvrtcCompileProgram": (c_void_p, c_int, POINTER(c_char_p)),
    "nvrtcGetLoweredName": (c_void_p, c_char_p, POINTER(c_char_p)),
    "nvrtcDestroyProgram": (POINTER(c_void_p),),
    **{
        f"nvrtcGet{kind}Size": (c_void_p, POINTER(c_size_t))
        for kind in ("CUBIN", "PTX", "ProgramLog")
    },
    **{f"nvrtcGet{kind}": (c_void_p, c_char_p) for kind in ("CUBIN", "PTX", "ProgramLog")},
}


class Compiled(NamedTuple):
    """The result of a compilation."""

    image: bytes  # machine code (a cubin), or PTX
    symbols: dict[str, bytes]  # the name in the image for each kernel that was asked for
    log: str


class Nvrtc:
    """The library of a major version of CUDA, from a wheel or the system; else OSError."""

    def __init__(self, cuda: int) -> None:
        self._library = load_library(f"libnvrtc.so.{cuda}")
        self._library.nvrtcGetErrorString.restype = c_char_p
        for name, arguments in SIGNATURES.items():
            getattr(self._library, name).argtypes = arguments
        major, minor = c_int(), c_int()
        self._call("nvrtcVersion", byref(major), byref(minor))
        self.version = f"{major.value}.{minor.value}"

    def architectures(self) -> list[int]:
        """Return the compute capabilities that it compiles for, such as 75 for sm_75."""
        count = c_int()
        self._call("nvrtcGetNumSupportedArchs", byref(count))
        found = (c_int * count.value)()
        self._call("nvrtcGetSupportedArchs", found)
        return sorted(found)

    def compile(self, kernels: Sequence[str], capability: int, *options: str) -> Compiled:
        """Compile instances of the kernel templates, named as in C++, for a GPU.

        A GPU that is newer than the library gets PTX, which its driver translates. One that is too
        old raises RuntimeError, as a failed compilation does.
        """
        known = [one for one in self.architectures() if one <= capability]
        if not known:
            raise RuntimeError(f"NVRTC {self.version} does not compile for sm_{capability}")
        kind, target = ("CUBIN", "sm") if capability in known else ("PTX", "compute")
        flags = [*_OPTIONS, f"--gpu-architecture={target}_{known[-1]}", *options]
        program = self._create()
        try:
            for kernel in kernels:
                self._call("nvrtcAddNameExpression", program, kernel.encode())
            failed = self._library.nvrtcCompileProgram(program, len(flags), _strings(flags))
            log = self._output(program, "ProgramLog").rstrip(b"\0").decode(errors="replace")
            if failed:
                raise RuntimeError(f"NVRTC {self.version} cannot compile the kernels: {log}")
            symbols = {kernel: self._symbol(program, kernel) for kernel in kernels}
            return Compiled(self._output(program, kind), symbols, log)
        finally:
            self._library.nvrtcDestroyProgram(byref(program))

    def _create(self) -> c_void_p:
        headers = {name: f"#pragma once\n{text}" for name, text in _STANDARD.items()}
        headers |= _sources()
        program, main = c_void_p(), (_MAIN, b"paropt.cu")
        included = len(headers), _strings(list(headers.values())), _strings(list(headers))
        self._call("nvrtcCreateProgram", byref(program), *main, *included)
        return program

    def _symbol(self, program: c_void_p, kernel: str) -> bytes:
        name = c_char_p()
        self._call("nvrtcGetLoweredName", program, kernel.encode(), byref(name))
        return name.value or b""  # a copy: the program owns the name

    def _output(self, program: c_void_p, kind: str) -> bytes:
        size = c_size_t()
        self._call(f"nvrtcGet{kind}Size", program, byref(size))
        buffer = ctypes.create_string_buffer(size.value)
        self._call(f"nvrtcGet{kind}", program, buffer)
        return buffer.raw

    def _call(self, name: str, *arguments: object) -> None:
        if status := getattr(self._library, name)(*arguments):
            raise RuntimeError(f"{name}: {self._library.nvrtcGetErrorString(status).decode()}")


def load_library(name: str) -> ctypes.CDLL:
    """Open the library of a wheel, else that of the system."""
    for folder in sys.path:
        for path in Path(folder, "nvidia").glob(f"*/lib/{name}"):
            # NVRTC opens this one by its bare name, which the system may not find.
            for builtins in path.parent.glob(name.replace(".so", "-builtins.so") + "*"):
                ctypes.CDLL(str(builtins))
            return ctypes.CDLL(str(path))
    return ctypes.CDLL(name)


def _sources() -> dict[str, str]:
    """Read the files of csrc: the copies in an installed package, else those of the checkout."""
    here = Path(__file__).parent
    folder = here / "csrc" if (here / "csrc").is_dir() else here.parents[1] / "csrc"
    files = (one for one in folder.rglob("[!.]*") if one.suffix in (".cu", ".cuh", ".hpp"))
    return {str(one.relative_to(folder)): one.read_text(encoding="utf-8") for one in files}


def _strings(texts: Sequence[str]) -> "ctypes.Array[c_char_p]":
    return (c_char_p * len(texts))(*(text.encode() for text in texts))
