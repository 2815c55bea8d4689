"""Where the classes and functions are today that the pickles of earlier releases name.

Paths are relative to ``paropt_hpc``, and cover the releases from 0.4.0 on.
"""

import sys
import traceback
from functools import partial
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType, SimpleNamespace
from typing import Any

#: A former folder and today's, with the modules that have moved between them.
_BY_FOLDER = {
    ("_compat", "_stored"): "early_tables networks normalisation settings",
    ("averaging", "averaging.arrays"): "alignment complex_leaves forms leaves on_device packing "
    "short_arrays slots structure",
    ("averaging", "averaging.report"): "advisor diagnosis recommendation",
    ("comm", "comm.allreduce"): "dense_reducer library_reduce",
    ("comm", "comm.core"): "failures lanes long_waits polling request transport",
    ("comm", "comm.gossip"): "_neighbor_transfer neighbor_exchange",
    ("comm", "comm.gpu"): "gpu_allreduce gpu_mpi",
    ("comm", "comm.network"): "cost_model emulated_link layout pacing traffic",
    ("comm", "comm.transfers"): "point_to_point",
    ("exchange.changes", "exchange.quantized.changes"): "copies mean noise owed rule segments",
    ("exchange.top_k", "exchange.low_rank"): "_clipping codec exchange matrices mean operations "
    "plan rehearsal schedule streams",
    ("metaheuristics", "metaheuristics.scipy_api"): "call callbacks polishing scipy_constraints "
    "user_function",
    ("metaheuristics.objectives", "metaheuristics.objectives.programs"): "command complaints "
    "counterparts deck measured measurements originals output_tables placement printed_numbers "
    "processes program result template",
    ("metaheuristics.objectives", "runs"): "mpi_programs",
    ("train", "averaging"): "trace",
    ("train", "train.strategies"): "allreduce async_gossip asynchronous gossip local_sgd "
    "outer_step parameter_server sequencer",
    ("train._averager", "averaging"): "agreement averager engine gradients state",
    ("train._averager", "averaging.arrays"): "complex_leaves forms leaves on_device packing slots "
    "structure",
}
#: A former module, and today's.
MODULES = {
    "_compat.averagers": "_stored.averagers",
    "_compat.strategies": "train.strategies.outer_step",
    "_compat.sweeps": "experiments.sweep",
    "averaging.gossiped_gradients": "averaging.by_gossip",
    "exchange._bounded": "exchange.quantized_topk.sender",
    "exchange._by_nodes": "exchange.nodes.shares",
    "exchange._levels": "exchange.quantized_topk.levels",
    "exchange._link_hint": "exchange.nodes.link_hint",
    "exchange._node_peers": "exchange.nodes.shares",
    "exchange._nodes": "exchange.nodes.layout",
    "exchange._quantized_mean": "exchange.quantized.mean",
    "exchange._send_log": "exchange.quantized_topk.log",
    "kernels.reference_block_sync": "kernels.reference.block_sync",
    "train._averager.methods": "averaging.by_exchange",
    "train.strategies._exact_mixing": "gossip.uncompressed",
    "train.strategies._mixing_weights": "gossip.mixer",
    "train.strategies._native_step": "gossip.native_step",
    "train.strategies._node_gossip": "gossip.by_nodes",
    "train.strategies._public_copies": "gossip.public_copies",
} | {
    f"{old}.{name}": f"{new}.{name}"
    for (old, new), names in _BY_FOLDER.items()
    for name in names.split()
}
#: Today's module with the former name of a class in it, and today's name.
RENAMED = {
    "averaging.arrays.forms:Form": "ArraySpec",
    "averaging.arrays.slots:Slots": "RealArrays",
    "averaging.by_exchange:ByExchange": "AllreduceStep",
    "averaging.by_gossip:ByGossip": "GossipStep",
    "averaging.compression_checks:Checks": "CompressionChecks",
    "averaging.discarded_results:DiscardWatch": "UnusedResultCheck",
    "averaging.guards:Counted": "WithStepCount",
    "averaging.guards:Exactly": "WithExactSteps",
    "averaging.guards:Watched": "WithChecks",
    "averaging.guards:WithGaps": "WithPadding",
    "averaging.guards:WithoutBadSteps": "WithoutNonfinite",
    "averaging.methods:ByExchange": "AllreduceStep",
    "averaging.methods:ByGossip": "GossipStep",
    "averaging.mistakes:CompressionWatch": "CompressionMonitor",
    "averaging.recorder:_Inside": "_SharedSeconds",
    "averaging.unequal_modules:EqualityWatch": "EqualityMonitor",
    "checkpointing.held_parts:HeldParts": "HeldFiles",
    "checkpointing.mapped_parts:MappedParts": "MappedFiles",
    "checkpointing.parts:Parts": "RankFiles",
    "checkpointing.parts:Run": "RunInfo",
    "comm._reference:Reference": "PythonEndpoint",
    "comm.core._skipping:Skipping": "ZeroSkipping",
    "comm.patience:Patience": "AdaptiveTimeout",
    "exchange._bad_steps:BadSteps": "NonfiniteSteps",
    "exchange._dense_mean:DenseMean": "ExactReducer",
    "exchange._gaps:DeviceGaps": "DevicePadding",
    "exchange._gaps:Gaps": "Padding",
    "exchange._plain_top_k:PlainTopK": "PlainTopKReducer",
    "exchange._spread:Spread": "PaddedLayout",
    "exchange.low_rank.exchange:LowRankShare": "LowRankShard",
    "exchange.low_rank.mean:LowRankMean": "LowRankChunk",
    "exchange.nodes.shares:Share": "Shard",
    "exchange.quantized.changes.copies:Copies": "ReferenceVectors",
    "exchange.quantized.changes.jumps:JumpWatch": "ReloadDetector",
    "exchange.quantized.changes.mean:Changes": "DeltaReducer",
    "exchange.quantized.changes.noise:NoiseWatch": "CorrelationMonitor",
    "exchange.quantized.changes.rule:Rule": "Thresholds",
    "exchange.quantized.for_sparse:QuantizedMean": "FixedFormatMean",
    "exchange.quantized.mean:Quantized": "QuantizedReducer",
    "exchange.quantized.native:NativeCopies": "NativeReferences",
    "exchange.quantized.passes:Rooms": "LateBuffers",
    "exchange.quantized.share:QuantizedShare": "QuantizedShard",
    "exchange.quantized.values:FewBitMean": "QuantizedChunk",
    "exchange.quantized_topk.for_sparse:OfCompressor": "CompressorAdapter",
    "exchange.quantized_topk.mean:QuantizedTopK": "TopKReducer",
    "exchange.quantized_topk.phases:Course": "PhaseState",
    "exchange.quantized_topk.phases:TopKOrQuantized": "AdaptiveTopK",
    "exchange.quantized_topk.phases:Tries": "TrialPhases",
    "gossip.aligned:Aligned": "PaddedMixer",
    "gossip.aligned:DeviceAligned": "DevicePaddedMixer",
    "gossip.block_watch:BlockWatch": "SharedBlockCheck",
    "gossip.by_nodes:NodeGossip": "HierarchicalMixer",
    "gossip.by_nodes:ShareGraph": "ShardGraph",
    "gossip.exact_watch:ExactWatch": "ExactDiffusionCheck",
    "gossip.on_device:DeviceCopies": "DeviceQuantizedMixer",
    "gossip.plain:ShareMixer": "ShardMixer",
    "gossip.public_copies:Copies": "NeighborReferences",
    "gossip.public_copies:PublicCopies": "QuantizedMixer",
    "kernels._folds:Fold": "Sketch",
    "metaheuristics.algorithms._own_move:OwnMove": "UserMove",
    "metaheuristics.algorithms._own_operators:OwnOperator": "UserOperator",
    "metaheuristics.algorithms._rivals:Rivals": "IndicatorFlips",
    "metaheuristics.algorithms._start_rule:StartRule": "InitialGuessRule",
    "metaheuristics.algorithms._steering:Steering": "AdaptiveTemperature",
    "metaheuristics.algorithms._switches:Switches": "Indicators",
    "metaheuristics.islands.level:Level": "ConstantObjectiveCheck",
    "metaheuristics.objectives.programs.complaints:Complaints": "ErrorPatterns",
    "metaheuristics.objectives.programs.counterparts:Counterpart": "SimulatedValueReader",
    "metaheuristics.objectives.programs.originals:Originals": "Backups",
    "metaheuristics.samplers._steady_cmaes:_Calm": "_ForNoise",
    "metaheuristics.scipy_api._mapped:Mapped": "MappedObjective",
    "metaheuristics.scipy_api._notes:Notes": "ResumeState",
    "torch.compression.averager:Averager": "ChunkReducer",
    "torch.compression.trial:Trial": "BitsTuner",
    "torch.compression.zero_watch:ZeroWatch": "ZeroMonitor",
    "torch.link:Link": "CommThread",
    "torch.periodic_sync.guards.traffic:Traffic": "HiddenTraffic",
    "torch.periodic_sync.state.fitness:Fitness": "StateValidator",
    "torch.periodic_sync.vectors:Loan": "CopyOnKeep",
    "train._dealing:Dealer": "TaskIterator",
    "train.data.tables.alike:Together": "ColumnGroup",
    "train.data.tables.unusual:Unusual": "DriftCounter",
    "train.strategies._server_warnings:LoopWatch": "LoopChecks",
}
#: A former class that another one replaces, or that is not in the module that `MODULES` gives.
CLASSES = {
    "_compat.settings:OldLocalSGDConfig": "train.strategies.local_sgd:LocalSGDConfig",
    "_compat.strategies:_HeavyBall": "train.strategies.outer_step:OuterStep",
    "_compat.sweeps:Matrix": "experiments.sweep:Sweep",
    "averaging.gossiped_gradients:GradientWatch": "_stored.pickles:Dropped",
    "comm.neighbor_exchange:_Workspace": "_stored.pickles:Dropped",
    "comm.point_to_point:_UnderWay": "_stored.pickles:Dropped",
    "exchange._by_nodes:ByNodes": "exchange.few_bits:FewBits",
    "exchange._direct:DirectFewBits": "_stored.averagers:DirectFewBits",
    "exchange.changes.segments:Sender": "exchange.quantized.changes.vectors:Sender",
    "exchange.nodes.shares:ByNodes": "exchange.few_bits:FewBits",
    "exchange.quantized:QuantizedMean": "exchange.quantized.for_sparse:FixedFormatMean",
    "exchange.sparse:_DirectTopK": "exchange.sparse:Sparse",
    "exchange.sparse:_SparseByNodes": "exchange.sparse:Sparse",
    # A pickle has a single rank, on which this part is never called.
    "exchange.top_k.exchange:DirectionsAndTopK": "exchange.few_bits:FewBits",
    "exchange.top_k.exchange:TopKShare": "exchange.low_rank.exchange:LowRankShard",
    "exchange.top_k.mean:TopKMean": "exchange.low_rank.mean:LowRankChunk",
    "gossip.weights:OverlapTuning": "_stored.pickles:DroppedTuple",
    "runs.run_folder:_Summary": "_stored.pickles:Summary",
    "train._averager.methods:ByGossip": "averaging.by_gossip:GossipStep",
    "train.strategies._exact_mixing:ExactMixing": "gossip.uncompressed:MomentumMixer",
    "train.strategies._exact_mixing:PlainMixing": "gossip.uncompressed:ListMixer",
} | {
    f"averaging.methods:_{name}": "_stored.averagers:make_mean"
    for name in ("dense", "quantized", "changes", "unscaled_top_k", "scaled_top_k")
}
_FOLDERS = {path.rpartition(".")[0] for path in MODULES}

Dropped = SimpleNamespace  # a serial communicator builds its internals anew
Summary = dict  # what `read_summary` returns


class DroppedTuple:
    """Stands for a named tuple that nothing reads any more."""

    def __init__(self, *_: Any) -> None:
        pass


def find(module: str, name: str) -> Any:
    """Return what a name of a former module is today; raise AttributeError if nothing."""
    path = module.removeprefix("paropt_hpc.")
    if today := CLASSES.get(f"{path}:{name}"):
        return resolve_name(f"paropt_hpc.{today}")
    home = MODULES.get(path, path)
    if (new := RENAMED.get(f"{home}:{name}")) or (path in MODULES and not name.startswith("__")):
        return getattr(import_module(f"paropt_hpc.{home}"), new or name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def spec_of(module: str) -> ModuleSpec | None:
    """Return the spec of a former module, or of its folder; None for any other name."""
    path = module.removeprefix("paropt_hpc.")
    if path in MODULES or (path in _FOLDERS and _is_on_the_way(module)):
        return ModuleSpec(module, _Former(), is_package=path in _FOLDERS)
    return None


def _is_on_the_way(folder: str) -> bool:
    """Return whether Python imports a folder only to reach one of `MODULES`."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    names = (
        str(one.f_locals.get("name")) for one in frames if "importlib" in one.f_code.co_filename
    )
    return any(
        name.startswith(f"{folder}.") and name.removeprefix("paropt_hpc.") in MODULES
        for name in names
    )


class _Former(Loader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = partial(find, module.__name__)
