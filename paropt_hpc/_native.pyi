"""CPU kernels; use them through paropt_hpc.kernels.

T stands for float32 or float64, I for uint32 or uint64; each function has one overload per type.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

_T = NDArray[Any]
_I = NDArray[Any]
_Bytes = NDArray[np.uint8]

def isa() -> str: ...
def isas() -> list[str]: ...
def set_isa(name: str) -> None: ...
def openmp_threads() -> int: ...
def set_openmp_threads(threads: int) -> None: ...
def thread_team() -> object: ...
def float_mode() -> int: ...
def set_float_mode(mode: int) -> None: ...
def entries_per_thread() -> int: ...
def set_entries_per_thread(entries: int) -> None: ...
def watch_cores(cores: int) -> None: ...
def crowded_loops() -> int: ...
def start_loop_trace() -> None: ...
def stop_loop_trace() -> list[int]: ...
def topk(
    gradient: _T,
    residual: _T | None,
    k: int,
    indices: _I,
    values: _T,
    hint: NDArray[np.uint64] | None = None,
) -> int: ...
def reach(gradient: _T, residual: _T | None, key: int) -> tuple[_I, _T, int]: ...
def read_all(array: NDArray[np.float32]) -> float: ...
def add(out: _T, array: _T) -> None: ...
def scale(out: _T, factor: float) -> None: ...
def scatter_add(dense: _T, indices: _I, values: _T, scale: float) -> None: ...
def sgd_step(
    params: _T,
    gradient: _T,
    velocity: _T | None,
    rate: float,
    momentum: float,
    decay: float,
    nesterov: bool,
) -> None: ...
def choose_codec(indices: _I, n: int) -> int: ...
def max_chosen_bytes(n: int, k: int) -> int: ...
def max_encoded_bytes(n: int, k: int, codec: int) -> int: ...
def encode_indices(indices: _I, n: int, codec: int, out: _Bytes) -> int: ...
def decode_indices(data: _Bytes, n: int, codec: int, out: _I) -> None: ...
def validate_indices(data: _Bytes, n: int, k: int, codec: int) -> None: ...
def encode_message(
    indices: _I, values: _Bytes, n: int, codec: int, value_type: int, out: _Bytes
) -> int: ...
def encode_full_message(values: _Bytes, n: int, value_type: int, out: _Bytes) -> int: ...
def quantize(
    values: _T, residual: _T | None, value_type: int, seed: int, out: _Bytes
) -> tuple[int, int]: ...
def try_encode_indices(indices: _I, n: int, codec: int, out: _Bytes, /) -> int | None: ...
def try_decode_indices(data: _Bytes, n: int, codec: int, out: _I, /) -> bool: ...
def zeros_pack(data: _Bytes, limit: int, /) -> bytes: ...
def zeros_unpack(message: _Bytes, out: _Bytes, /) -> None: ...
def tolerance_kernels() -> object: ...
def tolerance_encode(
    own: NDArray[Any], arrived: _Bytes | None, hop: tuple[int, int, float, int], message: _Bytes, /
) -> None: ...
def tolerance_decode(message: _Bytes, width: int, out: NDArray[Any], /) -> None: ...
def gossip_kernels() -> object: ...
def gossip_extrapolate(params: _T, velocity: _T, momentum: float, /) -> None: ...
def gossip_publish(
    params: _T,
    copy: _T,
    share: float,
    bits: int,
    message: _Bytes,
    velocity: _T | None,
    momentum: float,
    /,
) -> int: ...
def gossip_pull(
    params: _T,
    own: _T,
    bits: int,
    neighbors: list[tuple[_T, _Bytes | None, float]],
    velocity: _T | None,
    retention: float,
    /,
) -> None: ...
def gossip_track(
    state: object, factors: object, gradient: object, result: object, sends: bool, /
) -> None: ...
def gossip_settle(params: object, at: _T, update: _T, inverse: float, /) -> None: ...
def try_adam_step(
    params: _T,
    gradient: _T,
    first: _T,
    second: _T,
    rate: float,
    beta1: float,
    beta2: float,
    correction1: float,
    correction2: float,
    eps: float,
    decay: float,
    decoupled: bool,
    /,
) -> bool: ...
def try_quantize(values: _T, value_type: int, out: _Bytes, /) -> tuple[int, int, int] | None: ...
def try_topk_message(
    gradient: _T | ArrayList,
    residual: _T,
    k: int,
    indices: _I,
    values: _T,
    hint: _I,
    out: _Bytes,
    /,
) -> tuple[int, int] | None: ...

class ArrayList:
    @property
    def size(self) -> int: ...
    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def float_pieces(self) -> object: ...
    def room(self) -> _T: ...
    def plain(self) -> _T | ArrayList: ...
    def views(self) -> list[_T]: ...
    def take(self, places: NDArray[np.int64], /) -> _T: ...
    def read(self, first: int, count: int, /) -> _T: ...

class ArraySpecList:
    def __init__(self, models: list[Any], item: int, room: object, viewed: object, /) -> None: ...
    def describe(
        self, single: bool, given: Any, out: Any, factor: float, copy: bool, /
    ) -> tuple[_T | ArrayList, _T | ArrayList, ArrayList | None, Any] | None: ...
    def set_orders(self, orders: list[tuple[int, ...]], /) -> None: ...
    def new_arrays(self) -> list[_T]: ...
    @property
    def has_seen_strided_tensor(self) -> bool: ...

def with_gaps(vector: _T | ArrayList, sizes: Any, gaps: Any, room: Any, /) -> ArrayList: ...
def copy_vector(source: _T | ArrayList, target: _T | ArrayList, /) -> None: ...
def worst_entry(vector: _T | ArrayList, limits: list[tuple[int, float]], stride: int, /) -> int: ...
def check_source_for_reload(
    source: _T | ArrayList, places: Any, records: Any, number: int, weight: float, is_alone: bool, /
) -> bool: ...
def check_mean_for_reload(
    mean: _T | ArrayList, places: Any, records: Any, number: int, kinds: Any, /
) -> bool: ...
def quantized_kernels() -> object: ...
def sparse_kernels() -> object: ...
def dequantize(data: _Bytes, value_type: int, out: _T) -> None: ...
def read_header(data: _Bytes) -> tuple[int, int, int, int, int, int, int]: ...
def decode_message(data: _Bytes, indices: _I, values: _T) -> None: ...
def decode_add_message(data: _Bytes, dense: _T, scale: float) -> None: ...
def decode_sum_messages(
    messages: list[_Bytes], dense: _T, scale: float, indices: _I, values: _T
) -> None: ...
def decode_merge_messages(
    messages: list[_Bytes], n: int, indices: _I, values: _T, to_indices: _I, to_values: _T
) -> int: ...
def nh_hash(data: _Bytes, key: _Bytes) -> bytes: ...
def crc32(data: _Bytes, before: int = 0) -> int: ...

_Doubles = NDArray[np.float64]
_Indices = NDArray[np.uint32]
_Operator = tuple[int, float, float]

def generation_key(key: int, generation: int) -> int: ...
def evaluate(objective: int, x: _Doubles, f: _Doubles) -> bool: ...
def propose_moves(
    x: _Indices,
    menu: _Indices,
    key: int,
    tags: _Indices,
    trials: _Indices,
    moves: _Indices,
) -> None: ...
def normals(key: int, out: _Doubles) -> None: ...
def orthogonalize(z: _Doubles) -> None: ...
def cma_factor(covariance: _Doubles, root: _Doubles) -> None: ...
def cma_sample(
    root: _Doubles,
    mean: _Doubles,
    sigma: float,
    lower: _Doubles,
    upper: _Doubles,
    z: _Doubles,
    x: _Doubles,
    is_wide: NDArray[np.bool_] | None,
    is_reflected: NDArray[np.bool_] | None,
) -> None: ...
def cma_normals(
    root: _Doubles,
    mean: _Doubles,
    sigma: float,
    lower: _Doubles,
    upper: _Doubles,
    x: _Doubles,
    z: _Doubles,
    lengths: _Doubles,
) -> None: ...
def cma_update(
    z: _Doubles,
    order: NDArray[np.int64],
    weights: _Doubles,
    is_spared: NDArray[np.bool_] | None,
    rates: Sequence[float],
    sigma: float,
    max_length: float,
    root: _Doubles,
    mean: _Doubles,
    path: _Doubles,
    path_sigma: _Doubles,
    covariance: _Doubles,
) -> float: ...
def cma_diagonal_step(
    z: _Doubles,
    order: NDArray[np.int64],
    weights: _Doubles,
    rate: float,
    covariance: _Doubles,
    root: _Doubles,
    logarithms: _Doubles,
) -> None: ...
def cma_fit_to_box(
    sigma: float,
    scale: _Doubles,
    min_deviation: _Doubles | None,
    widths: Sequence[float],
    mean: _Doubles,
    path: _Doubles,
    path_sigma: _Doubles,
    covariance: _Doubles,
    is_wide: NDArray[np.bool_],
) -> None: ...
def cma_extent(
    root: _Doubles,
    mean: _Doubles,
    sigma: float,
    covariance: _Doubles,
    path: _Doubles,
    is_counted: NDArray[np.bool_] | None,
    of_correlations: bool,
) -> float: ...
def finite_median(f: _Doubles) -> float: ...
def mean_deviation(x: _Doubles, step: int, unit: _Doubles) -> float: ...
def take_better(
    x: _Doubles, f: _Doubles, other: _Doubles, other_f: _Doubles, strict: bool
) -> None: ...
def de_trials(
    lower: _Doubles,
    upper: _Doubles,
    mutation: int,
    archive: _Doubles,
    guides: _Indices,
    weight: _Doubles,
    rate: _Doubles,
    key: int,
    x: _Doubles,
    trial: _Doubles,
) -> None: ...
def de_control(key: int, chances: tuple[float, float], own: _Doubles, drawn: _Doubles) -> None: ...
def de_run(
    lower: _Doubles,
    upper: _Doubles,
    mutation: int,
    own: _Doubles,
    drawn: _Doubles,
    chances: tuple[float, float],
    objective: int,
    key: int,
    generation: int,
    generations: int,
    x: _Doubles,
    f: _Doubles,
    trial: _Doubles,
    trial_f: _Doubles,
    best: tuple[_Doubles, _Doubles, float],
) -> int: ...
def swarm_move(
    lower: _Doubles,
    upper: _Doubles,
    neighbours: _Indices,
    fastest: _Doubles,
    coefficients: tuple[float, float, float],
    bounds: int,
    key: int,
    best_x: _Doubles,
    best_f: _Doubles,
    x: _Doubles,
    v: _Doubles,
    guide: _Indices,
) -> None: ...
def swarm_run(
    lower: _Doubles,
    upper: _Doubles,
    neighbours: _Indices,
    fastest: _Doubles,
    coefficients: tuple[float, float, float],
    bounds: int,
    objective: int,
    key: int,
    generation: int,
    generations: int,
    x: _Doubles,
    v: _Doubles,
    best_x: _Doubles,
    best_f: _Doubles,
    f: _Doubles,
    guide: _Indices,
    best: tuple[_Doubles, _Doubles, float],
) -> int: ...
def ga_parents(tournament: int, key: int, f: _Doubles, parents: _Indices) -> None: ...
def ga_children(
    lower: _Doubles,
    upper: _Doubles,
    crossover: _Operator,
    mutation: _Operator,
    key: int,
    x: _Doubles,
    parents: _Indices,
    child: _Doubles,
) -> None: ...
def ga_survive(
    elite: int,
    truncation: bool,
    x: _Doubles,
    f: _Doubles,
    child: _Doubles,
    child_f: _Doubles,
    places: _Indices,
    values: _Doubles,
) -> None: ...
def ga_run(
    lower: _Doubles,
    upper: _Doubles,
    elite: int,
    tournament: int,
    truncation: bool,
    crossover: _Operator,
    mutation: _Operator,
    objective: int,
    key: int,
    generation: int,
    generations: int,
    x: _Doubles,
    f: _Doubles,
    child: _Doubles,
    child_f: _Doubles,
    parents: _Indices,
    places: _Indices,
    values: _Doubles,
    best: tuple[_Doubles, _Doubles, float],
) -> int: ...
def improve_tours(
    distances: _Doubles, near: _Indices, kicks: int, key: int, tours: _Indices
) -> None: ...
def ant_tours(attraction: _Doubles, near: _Indices, key: int, tours: _Indices) -> None: ...
def block_select(
    params: _T | None,
    snapshot: _T | None,
    common: _T | None,
    residual: _T,
    ahead: float,
    code: tuple[int, int],
    seed: int,
    out: _Bytes,
    /,
) -> bool: ...
def block_apply(
    params: _T,
    snapshot: _T,
    common: _T,
    residual: _T,
    momentum: _T | None,
    messages: list[_Bytes],
    code: tuple[int, int],
    rates: tuple[float, float, float, float],
    /,
) -> None: ...
def block_add(dense: _T, messages: list[_Bytes], code: tuple[int, int], /) -> None: ...
def block_pack(
    positions: _I, values: _T, n: int, code: tuple[int, int], seed: int, out: _Bytes, /
) -> None: ...
def block_unpack(
    message: _Bytes, n: int, code: tuple[int, int], positions: _I, values: _T, /
) -> None: ...
def few_bits_encode(
    gradient: list[_T] | _T | ArrayList,
    residual: NDArray[np.uint16] | None,
    square: NDArray[np.uint16],
    bits: int,
    out: _Bytes,
    /,
) -> None: ...
def few_bits_combine(
    messages: _Bytes,
    residual: NDArray[np.uint16] | None,
    square: NDArray[np.uint16],
    bits: int,
    out: _Bytes,
    /,
) -> None: ...
def few_bits_decode(
    messages: _Bytes,
    square: NDArray[np.uint16],
    bits: int,
    rate: float,
    gradient: list[_T] | _T | ArrayList,
    surge: float,
    /,
) -> float: ...
def delta_encode(
    source: _T | ArrayList,
    copy: _T,
    error: NDArray[np.uint16 | np.uint32],
    square: NDArray[np.uint16],
    out: _Bytes,
    new_error: NDArray[np.uint16 | np.uint32],
    /,
    first: int = 0,
    keeps_errors: bool = False,
) -> None: ...
def delta_combine(
    senders: tuple[_Bytes, _T, _T, int],
    copy: _T,
    error: NDArray[np.uint16 | np.uint32],
    square: NDArray[np.uint16],
    out: _Bytes,
    new_error: NDArray[np.uint16 | np.uint32],
    /,
    keeps_errors: bool = False,
) -> None: ...
def delta_decode(
    senders: tuple[_Bytes, _T, _T, int],
    square: NDArray[np.uint16],
    rate: float,
    surge: float,
    new_square: NDArray[np.uint16],
    target: _T | ArrayList,
    /,
    first: int = 0,
) -> float: ...

class StepPasses:
    def encode(self, first: int, end: int, room: _Bytes | None, /) -> None: ...
    def combine(self, first: int, end: int, room: _Bytes | None, /) -> None: ...
    def decode(self, first: int, end: int, room: _Bytes | None, /) -> float: ...
    def room_bytes(self, segments: int, /) -> int: ...

def few_bits_passes(
    source: _T | ArrayList,
    target: _T | ArrayList,
    cuts: tuple[Any, ...],
    state: tuple[Any, ...],
    bits: int,
    rate: float,
    surge: float,
    /,
) -> StepPasses: ...
def delta_passes(
    source: _T | ArrayList,
    target: _T | ArrayList | None,
    cuts: tuple[Any, ...],
    state: tuple[Any, ...],
    item: int,
    is_late: bool,
    rate: float,
    surge: float,
    /,
) -> StepPasses: ...
def delta_energies(
    samples: NDArray[np.float64], arrays: NDArray[np.int64], count: int, extra: float, /
) -> NDArray[np.float64]: ...
def delta_apply(message: _Bytes, square: NDArray[np.uint16], copy: _T, /) -> None: ...
def subspace_product(first: _T, second: _T, /) -> _T: ...
def subspace_total(matrix: _T, /) -> _T: ...
def subspace_orthonormalize(rows: _T, /) -> tuple[_T, _T]: ...

class LowRankFormat:
    @property
    def sizes(self) -> list[int]: ...

class LowRankCodec:
    def __init__(
        self,
        stacks: list[dict[str, _T]],
        small: list[int],
        starts: list[int],
        streams: list[_T],
        summed: _T,
        held: _T | None,
        /,
    ) -> None: ...
    def format(self, bounds: list[list[int]], code: tuple[int, int], /) -> LowRankFormat: ...
    def project(self, gradient: list[_T], /) -> None: ...
    def pack(self, form: LowRankFormat, owned: int | None, out: _T, /) -> None: ...
    def combine(self, form: LowRankFormat, owned: int, arrived: _T, out: _T, /) -> None: ...
    def decode(self, now: Any, late: Any, ranks: int, rate: float, out: list[_T], /) -> bool: ...
    def update_subspace(self, rate: float, mean: list[_T], /) -> None: ...
