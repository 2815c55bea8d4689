"""Chooses the mixer for the options, the layout of the ranks and the place of the vector."""

from collections.abc import Callable
from functools import partial
from typing import Any

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import is_periodic
from paropt_hpc.comm.gpu import sums
from paropt_hpc.comm.intra_node import nodes_of
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.exchange.hierarchical.layout import log_hint, needs_hint
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum
from paropt_hpc.exchange.state_placement import stays_on_gpu
from paropt_hpc.gossip import hierarchical, padding
from paropt_hpc.gossip.checks.exact_diffusion_drift import ExactDiffusionCheck
from paropt_hpc.gossip.checks.shared_blocks import with_block_check
from paropt_hpc.gossip.dense import ListMixer, MomentumMixer, PlainMixer, ShardMixer
from paropt_hpc.gossip.gpu import DeviceMomentumMixer, DeviceQuantizedMixer, OnGpu
from paropt_hpc.gossip.hierarchical import HierarchicalMixer, ShardGraph, nodes_for_gossip
from paropt_hpc.gossip.mixer import Mixer
from paropt_hpc.gossip.native_step import max_degree
from paropt_hpc.gossip.options import Options
from paropt_hpc.gossip.quantized import QuantizedMixer
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import nbytes
from paropt_hpc.kernels.memory import FLOATS
from paropt_hpc.kernels.reference.few_bits import block_of


def hint_at_nodes(comm: Communicator, options: Options, size: int) -> None:
    """Say once what `hierarchical` would save, given the bytes of a message; local."""
    if needs_hint(comm, options.hierarchical) and is_periodic(options.topology):
        by_ranks, by_nodes = hierarchical.messages_per_link(options.topology, nodes_of(comm))
        log_hint(comm, "gossip", "strategy", by_ranks * size, by_nodes * size)


def choose(
    comm: Communicator,
    options: Options,
    params: Array,
    *,
    lists: bool = False,
    vectors: int = 1,
    arrays: padding.Arrays | None = None,
) -> Mixer:
    """Return the mixer for checked options; collective.

    With bits or overlap, `params` must be equal on all ranks. `lists` says that they may come
    as several arrays, and `vectors` says how many vectors a step will mix. With `arrays`, each
    gets blocks of the quantizer to itself.
    """
    topology, overlap, by_nodes = options.topology, options.overlap, options.hierarchical
    bits = 0 if why_whole(params.size, comm.size) else int(options.bits or 0)
    hint_at_nodes(comm, options, nbytes(params.size, bits) if bits else params.nbytes * vectors)
    nodes = nodes_for_gossip(comm) if by_nodes and comm.size > topology.size else None
    graph: Any = ShardGraph(topology, nodes_of(comm), options.is_pairwise) if nodes else topology
    if nodes and not options.is_pairwise:
        hierarchical.warn_of_small_node(comm)
    share = nodes.shard_of(params.size) if nodes else None
    options = options._replace(bits=bits)
    spacing = None
    if arrays and bits and topology.size > 1:
        spaced = partial(
            padding.spacing_of, arrays, graph=topology, bits=bits, itemsize=params.dtype.itemsize
        )
        spacing = spaced(share or slice(0, params.size))
    gpu = _gpu_for(comm, options, params, share, int(spacing.gaps.sum()) if spacing else 0)
    own = params if gpu is None else device.vector(params)
    own = own if share is None else own[share]
    lists = lists and not device.is_device(params)
    lists_in_steps = lists and not nodes and comm.size > 1 and is_periodic(topology)

    sizes = [len(node) for node in nodes_of(comm)] if nodes else []
    mixer: Mixer
    if topology.size > 1 and (bits or overlap):
        kind = QuantizedMixer if gpu is None else DeviceQuantizedMixer
        make = partial(kind, comm, graph, options.rule(sizes), bits=bits, overlap=overlap)
        mixer = _with_padding(make, own, spacing, gpu)
    elif topology.size > 1 and (options.momentum or options.exact):
        rule = options.rule(sizes)
        mixer = (MomentumMixer if gpu is None else DeviceMomentumMixer)(comm, graph, rule, own)
    elif lists_in_steps:
        mixer = ListMixer(comm, graph, own)
    else:
        mixer = (ShardMixer if nodes else PlainMixer)(comm, graph, on_gpu=gpu is not None)
    if options.exact and topology.size > 1:
        mixer = ExactDiffusionCheck(mixer, comm, params, share)
    if arrays and spacing and 0 in (comm.node_ranks if nodes else [comm.rank]):
        mixer = with_block_check(mixer, arrays, spacing, block_of(bits))

    if gpu is not None:
        mixer = OnGpu(mixer, comm, gpu)
    if nodes:
        mixer = HierarchicalMixer(mixer, NodeSum(comm, nodes), params, gpu)
    if spacing and gpu is not None:
        shares = nodes.shards_of(params.size) if nodes else [slice(0, params.size)]
        _allow_padding(mixer, [spaced(one) for one in shares])
    return mixer


def _allow_padding(mixer: Mixer, spacings: list[padding.Spacing]) -> None:
    """Let a mixer on a GPU take vectors that have the gaps of all the node's shares."""
    spread, shares = padding.spread_of(spacings)
    if spread.gaps.size:
        mixer.spread = spread
        if isinstance(mixer, HierarchicalMixer):
            mixer.shares_with_gaps = shares


def _with_padding(
    make: Callable[[Array], Mixer], own: Array, spacing: padding.Spacing | None, gpu: int | None
) -> Mixer:
    """Return a mixer for this rank's share, which `make` builds for the padded one."""
    if spacing is None or not spacing.gaps.any():
        return make(own)
    padded = spacing.padded(own)
    if gpu is None:
        return padding.PaddedMixer(make(padded), spacing, padded)
    padded = device.to_device_like(padded, own)
    return padding.DevicePaddedMixer(make(padded), spacing, padded)


def _gpu_for(
    comm: Communicator, options: Options, params: Array, share: slice | None, gaps: int
) -> int | None:
    """Return the GPU of the parameters if all ranks can mix on theirs; collective."""
    gpu, needed = device.gpu_of(params), 0
    near = params if gpu is not None and params.size and params.dtype in FLOATS else None
    if near is not None:
        whole, degree, bits = device.vector(params), max_degree(options.topology), options.bits
        own, has_copies = whole if share is None else whole[share], bits or options.overlap
        needed = own.nbytes * bool(options.momentum or options.exact)
        if has_copies:
            needed += (1 + degree) * (own.nbytes + (nbytes(own.size, bits) if bits else 0))
        if gaps:  # a padded copy, and longer vectors of state
            needed = (needed + own.nbytes) * (own.size + gaps) // own.size
        if share is not None or not has_copies:  # the segments in which exact vectors arrive
            needed += min(degree * whole.nbytes, sums.SEGMENT_BYTES)
    return gpu if comm.size == 1 or stays_on_gpu(comm, near, int(needed), "gossip") else None
