"""CUDA kernels; use them through paropt_hpc.kernels.

Arrays are addresses in device memory, 0 for none. `type` is the letter of a NumPy dtype, and `wide`
is true for 64-bit indices, false for 32-bit ones. `workspace` is device memory; the matching
function or constant, such as `topk_workspace`, gives its size in bytes.
"""

from typing import Any, TypeAlias

_Arrays: TypeAlias = list[tuple[str, int, int]]  # type, address, size
_Vectors: TypeAlias = tuple[str, int, int, int, int]  # type, params, own, velocity, size
_Neighbors: TypeAlias = list[tuple[int, int, float]]  # copy, message, weight

SCATTER_WORKSPACE: int
QUANTIZE_WORKSPACE: int
PIECE_WORKSPACE: int  # for each array
FOLD_WORKSPACE: int  # for each array
NEIGHBOR_WORKSPACE: int  # for each neighbor
MEMBER_WORKSPACE: int  # for each of them, and for this rank
# Where in the workspace a function with ``begin_`` before its name leaves 64 bits of its result.
CODEC_BYTES_AT: int

class PinnedMemory:
    def __init__(self, bytes: int) -> None: ...
    def __buffer__(self, flags: int, /) -> memoryview: ...

def device_count() -> int: ...
def why_no_device() -> str: ...
def device_info(device: int) -> tuple[str, int, int, int, str]: ...
def current_device() -> int: ...
def set_device(device: int) -> None: ...
def restore_device(device: int) -> None: ...
def device_of(address: int) -> int: ...
def allocate(bytes: int, device: int) -> int: ...
def deallocate(address: int) -> None: ...
def create_stream(device: int) -> int: ...
def destroy_stream(stream: int) -> None: ...
def begin_copy(to: int, address: int, bytes: int, stream: int) -> None: ...
def begin_upload(to: int, bytes: bytes, stream: int) -> None: ...
def synchronize(stream: int) -> None: ...
def refuse_capture(stream: int) -> None: ...
def order(waiting: int, other: int) -> None: ...
def copy_to_device(to: int, array: Any, stream: int) -> None: ...
def copy_to_host(array: Any, address: int, stream: int) -> None: ...
def copy(to: int, address: int, bytes: int, stream: int) -> None: ...
def fill(to: int, value: int, bytes: int, stream: int) -> None: ...
def pack(arrays: _Arrays, type: str, vector: int, workspace: int, stream: int, /) -> None: ...
def unpack(arrays: _Arrays, type: str, vector: int, workspace: int, stream: int, /) -> None: ...
def gossip_extrapolate(vectors: _Vectors, momentum: float, stream: int, /) -> None: ...
def gossip_publish(
    vectors: _Vectors,
    momentum: float,
    share: float,
    bits: int,
    message: int,
    counts: int,
    stream: int,
    /,
) -> None: ...
def gossip_pull(
    vectors: _Vectors,
    bits: int,
    neighbors: _Neighbors,
    retention: float,
    workspace: int,
    stream: int,
    /,
) -> None: ...
def gossip_track(
    type: str,
    vectors: list[int],
    n: int,
    bits: int,
    members: list[tuple[int, int, int, float]],
    factors: tuple[float, ...],
    sends: bool,
    workspace: int,
    stream: int,
    /,
) -> None: ...
def gossip_settle(vectors: _Vectors, inverse: float, stream: int, /) -> None: ...
def weighted_sum(
    vectors: _Vectors, own_weight: float, neighbors: _Neighbors, workspace: int, stream: int, /
) -> None: ...
def keep_finite(vectors: _Vectors, stream: int, /) -> None: ...
def topk_workspace(type: str, n: int, k: int) -> int: ...
def topk(
    type: str,
    wide: bool,
    gradient: int,
    residual: int,
    n: int,
    k: int,
    indices: int,
    values: int,
    workspace: int,
    stream: int,
) -> int: ...
def count_at_least(
    type: str, gradient: int, residual: int, n: int, key: int, workspace: int, stream: int
) -> tuple[int, int]: ...
def take_at_least(
    type: str,
    wide: bool,
    acc: int,
    clear: bool,
    n: int,
    key: int,
    k: int,
    indices: int,
    values: int,
    workspace: int,
    stream: int,
) -> None: ...
def add(type: str, out: int, array: int, n: int, stream: int) -> None: ...
def divide(type: str, values: int, divisor: float, n: int, stream: int) -> None: ...
def flag_large(
    type: str, values: int, n: int, stride: int, limit: float, flag: int, stream: int, /
) -> None: ...
def fold(
    folds: list[tuple[int, ...]],
    type: str,
    vector: int,
    scratch: int,
    results: int,
    workspace: int,
    stream: int,
    /,
) -> None: ...
def sum_rows(
    type: str,
    own: int,
    n: int,
    rows: int,
    terms: tuple[int, int, int, int, int],
    divisor: int,
    stream: int,
    /,
) -> None: ...
def scatter_add(
    type: str,
    wide: bool,
    dense: int,
    n: int,
    indices: int,
    values: int,
    k: int,
    scale: float,
    workspace: int,
    stream: int,
) -> None: ...
def codec_workspace(n: int, k: int, codec: int) -> int: ...
def rice_bytes(wide: bool, indices: int, k: int, n: int, workspace: int, stream: int) -> int: ...
def encode_indices(
    wide: bool, indices: int, k: int, n: int, codec: int, out: int, workspace: int, stream: int
) -> int: ...
def decode_indices(
    wide: bool,
    data: int,
    size: int,
    n: int,
    k: int,
    codec: int,
    out: int,
    workspace: int,
    stream: int,
) -> None: ...
def validate_indices(
    data: int, size: int, n: int, k: int, codec: int, workspace: int, stream: int
) -> None: ...
def quantize(
    values: int,
    residual: int,
    count: int,
    value_type: int,
    seed: int,
    out: int,
    workspace: int,
    stream: int,
) -> tuple[int, int]: ...
def dequantize(data: int, value_type: int, count: int, out: int, stream: int) -> None: ...
def validate_values(data: int, value_type: int, count: int, stream: int) -> None: ...
def crc32(data: int, size: int, hole: int, crc: int, stream: int) -> None: ...
def few_bits_encode(
    type: str,
    gradient: int,
    n: int,
    residual: int,
    square: int,
    bits: int,
    out: int,
    stream: int,
    /,
) -> None: ...
def few_bits_combine(
    messages: int,
    count: int,
    residual: int,
    square: int,
    rows: int,
    bits: int,
    out: int,
    stream: int,
    /,
) -> None: ...
def delta_encode(
    type: str, source: int, n: int, encoder: tuple[int, ...], stream: int, /
) -> None: ...
def delta_combine(
    type: str, senders: tuple[int, ...], encoder: tuple[int, ...], stream: int, /
) -> None: ...
def delta_decode(
    type: str,
    senders: tuple[int, ...],
    squares: tuple[int, int, float, float],
    target: int,
    n: int,
    stream: int,
    /,
) -> None: ...
def delta_apply(
    type: str, message: int, square: int, rows: int, copy: int, stream: int, /
) -> None: ...
def encode_ranges(
    type: str, table: bytes, values: int, rule: tuple[float, ...], workspace: int, stream: int, /
) -> int: ...
def add_to_ranges(type: str, table: bytes, scale: float, workspace: int, stream: int, /) -> int: ...
def low_rank_launch(
    name: str, blocks: int, argument: bytes, device: int, stream: int, /
) -> None: ...
def few_bits_decode(
    messages: int,
    count: int,
    square: int,
    bits: int,
    rate: float,
    surge: float,
    type: str,
    gradient: int,
    n: int,
    stream: int,
    /,
) -> None: ...

begin_scatter_add = scatter_add
begin_encode_indices = encode_indices
