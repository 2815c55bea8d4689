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

#: A former folder and today's, with the modules that have moved between them. ``old>new`` has
#: another name today, and any other has only lost its leading underscore.
_BY_FOLDER = {
    ("_compat", "_stored"): "averagers>averager_pickles early_tables>tables networks "
    "normalisation>networks settings",
    ("_compat", "experiments"): "sweeps>sweep",
    ("_compat", "train.strategies"): "strategies>outer_step",
    ("averaging", "averaging"): "by_exchange>allreduce_step by_gossip>gossip_step "
    "compression_checks>allreduce_step failures>loop_errors gossiped_gradients>gossip_step "
    "gradients>module_gradients guards>wrappers loop_trace>timeline recorder>call_times "
    "survey>selftest_methods tolerance>allreduce_step trace>timeline vector_text>state "
    "zero_samples>sparsity_sampling",
    ("averaging", "averaging.arrays"): "alignment>specs complex_leaves>leaves forms>specs leaves "
    "on_device>gpu_packing packing short_arrays slots>real_arrays structure>pytree",
    ("averaging", "averaging.checks"): "discarded_results>unused_result "
    "idle_options>unused_options mistakes>compression unequal_modules",
    ("averaging", "averaging.report"): "advisor diagnosis recommendation",
    ("averaging.arrays", "averaging.arrays"): "alignment>specs complex_leaves>leaves "
    "device_layout>gpu_packing forms>specs on_device>gpu_packing orders>axis_order "
    "slots>real_arrays structure>pytree",
    ("averaging.jax", "averaging.jax"): "callback_thread>callback jax_callback>callback traced>jit",
    ("averaging.report", "averaging.report"): "_link_load>advisor by_loop>recommendation "
    "coding>codec_speed conclusion>summary forms>encodings record>rank_record threads>rank_record",
    ("checkpointing", "checkpointing"): "averagers>averager_states dtypes>serialize "
    "held_parts>mapped_files in_place>deserialize keeping>retention "
    "layouts>serialize leaves>serialize mapped_parts>mapped_files merging>merge_states "
    "names>pytree open_files>rank_files ownership>reshard parts>rank_files "
    "redistributing>redistribute reviving>deserialize rules>reshard saved_states>redistribute "
    "shrinking>reshard trees>pytree vote>triggers",
    ("checkpointing", "_stored"): "fates>checkpointers reshard_report>checkpointers",
    ("checkpointing", "runs"): "writers>run_identity",
    ("cluster", "cluster"): "directives>sbatch_options environment>installation "
    "site_options>sbatch_options",
    ("comm", "comm"): "_adoption>from_mpi4py _gpu_context "
    "_mixing_matrices>topology _node>intra_node _reference>python_endpoint _refusal>rank_errors "
    "_tolerance>mean_with_tolerance _zero_estimate clocks>clock_offsets measure>tune_allreduce "
    "patience>adaptive_timeout",
    ("comm", "comm.allreduce"): "dense_reducer library_reduce>dense_reducer",
    ("comm", "comm.core"): "failures>remote_errors lanes>native_endpoint long_waits>polling "
    "polling request transport>collective_base",
    ("comm", "comm.gossip"): "_neighbor_transfer>neighbor_exchange neighbor_exchange",
    ("comm", "comm.gpu"): "gpu_allreduce>staging gpu_mpi>aware_mpi",
    ("comm", "comm.network"): "cost_model emulated_link layout>node_layout pacing>emulated_link "
    "traffic",
    ("comm", "comm.transfers"): "point_to_point",
    ("comm.allreduce", "comm.allreduce"): "library_reduce>dense_reducer tolerance>rounded_entries",
    ("comm.core", "comm.core"): "_array_order>buffers _arrival>startup_barrier "
    "transport>collective_base "
    "_duplex>message_sizes _entries>native_entries _fragments>message_sizes _network>fabric "
    "_rdma_ports>fabric _skipping>zero_skipping _spelling>mpi4py_names _tags _threads "
    "_totals>native_endpoint _watchdog agreement>remote_errors ending>finalize "
    "failures>remote_errors lanes>native_endpoint long_waits>polling",
    ("comm.gossip", "comm.gossip"): "_neighbor_transfer>neighbor_exchange _step_counts",
    ("comm.gpu", "comm.gpu"): "_collector>nccl_communicators _device_transport>route_choice _nccl "
    "_nccl_peers>nccl_communicators _route>routes _sums gpu_allreduce>staging "
    "gpu_collectives>collectives gpu_mpi>aware_mpi",
    ("comm.network", "comm.network"): "_costs>allreduce_costs layout>node_layout "
    "pacing>emulated_link",
    ("compress", "compress"): "_arithmetic _scaled>scaled_topk values>value_encoder",
    ("exchange", "exchange"): "_bad_steps>nonfinite _dense_mean>reducer _direct>reducer "
    "_gaps>padding _mean>reducer _spread>padding _transient>transient_state "
    "few_bits_cost>choose_bits owners>reduce_scatter placement>state_placement rounding>dense",
    ("exchange", "exchange.hierarchical"): "_by_nodes>node_sum _link_hint>layout "
    "_node_peers>node_sum _nodes>layout",
    ("exchange", "exchange.quantized"): "_quantized_mean>reducer few_bits>few_bits_exchange",
    ("exchange", "exchange.sparse_sum"): "_sparse_device>gpu _sparse_native>native "
    "_sparse_reference>python_allreduce sparse_ranges>ranges sparse_schemes>schemes",
    ("exchange", "exchange.topk"): "_bounded>sender _levels>density_control _plain_top_k>plain "
    "_send_log _top_k_mean>base sparse>sparse_exchange",
    ("exchange.changes", "exchange.delta"): "copies>references mean>reducer noise>correlation "
    "owed>residual rule>thresholds segments>references",
    ("exchange.low_rank", "exchange.low_rank"): "_clipping>schedule exchange>shard mean>reducer "
    "operations>numpy_backend plan>bit_budget rehearsal>reducer streams>codec",
    ("exchange.nodes", "exchange.hierarchical"): "layout link_hint>layout node_sum shares>node_sum",
    ("exchange.quantized", "exchange.quantized"): "for_sparse>fixed_format "
    "mean>reducer native>native_step passes>pipeline share>shard values>quantizer",
    ("exchange.quantized.changes", "exchange.delta"): "copies>references correction>references "
    "groups>reload_detection inheritance>reload_detection jumps>reload_detection mean>reducer "
    "noise>correlation owed>residual room>buffers rule>thresholds samples>sampling "
    "segments>references vectors>buffers weights>references",
    ("exchange.quantized_topk", "exchange.topk"): "device>gpu for_sparse>sparse_exchange "
    "levels>density_control log>send_log mean>reducer phases>adaptive sender "
    "settings>density_control",
    ("exchange.top_k", "exchange.low_rank"): "_clipping>schedule codec exchange>shard matrices "
    "mean>reducer operations>numpy_backend plan>bit_budget rehearsal>reducer schedule "
    "streams>codec",
    ("experiments", "cli"): "_jobs>submit_training",
    ("experiments", "experiments"): "_generations>pinned_defaults charts>report_pages "
    "pages>report_pages verdicts>diagnosis",
    ("gossip", "gossip"): "aligned>padding by_nodes>hierarchical choice>factory on_device>gpu "
    "plain>dense public_copies>quantized uncompressed>dense weights>stable_weights",
    ("gossip", "gossip.checks"): "block_watch>shared_blocks exact_watch>exact_diffusion_drift "
    "steps>step_counts",
    ("gossip", "gossip.tracked"): "leader_sum>monitor",
    ("kernels", "kernels"): "_aligned>arrays _array_list _changes>delta _finite>nonfinite "
    "_folds>sketch _gossip _ordering>index_sorting _topk_message _topk_scales "
    "mapped>mapped_memory",
    ("kernels", "kernels.gpu"): "_cuda_changes>module _cuda_deferred>topk_async "
    "_cuda_queries>driver _cuda_ranges>topk_async _cuda_vectors>module cuda>module "
    "cuda_driver>driver",
    ("kernels", "kernels.reference"): "reference_block_sync>block_sync",
    ("kernels.reference", "kernels.reference"): "changes>delta jumps>reload_detection "
    "moves>annealing_moves",
    ("metaheuristics", "metaheuristics"): "_failing_ranks _infeasible>infeasible_points "
    "_schedules earlier>warm_start front>pareto_front resuming>resume_check "
    "rounding>number_format",
    ("metaheuristics.checks", "metaheuristics.settings"): "idle_ranks",
    ("metaheuristics", "metaheuristics.history"): "_running_points cells>csv_cells last_results "
    "record spreadsheet>csv_dialect table table_format>csv_rows",
    ("metaheuristics", "metaheuristics.scipy_api"): "call>driver callbacks polishing "
    "scipy_constraints>constraints user_function",
    ("metaheuristics", "metaheuristics.settings"): "_idle_ranks _parallel>parallelism "
    "_traits>default_algorithm config default_algorithm sections variable_config>variables",
    ("metaheuristics.algorithms", "metaheuristics.algorithms"): "_box_cmaes "
    "_built_in_moves>annealing_moves _chain_moves>annealing_moves _choices>box_cmaes _eigen_swarm "
    "_fresh_genetic _lattice>fresh_genetic _number_moves>annealing_moves _own_move>user_operators "
    "_own_operators>user_operators _rivals>indicator_constraints _start_rule>initial_guess "
    "_steering>temperature _switches>indicator_constraints _thermostat>temperature "
    "success_history>lshade",
    ("metaheuristics.calibration", "metaheuristics.calibration"): "_confirmations>refinement "
    "_descent>levenberg_marquardt _ending>refinement _linear_model>levenberg_marquardt "
    "differences>jacobian stage>refinement standard_errors>report",
    ("metaheuristics.islands", "metaheuristics.islands"): "_agreement>rank_agreement "
    "_divided_rows>evaluators _pace>asynchronous level>constant_objective manager>manager_worker "
    "separate_checkpoints>asynchronous",
    ("metaheuristics.objectives", "metaheuristics.objectives"): "_durations>timeouts _failure_log "
    "_missing_output>errors functions>benchmark_functions numbering>evaluation_number",
    ("metaheuristics.objectives", "metaheuristics.objectives.programs"): "command "
    "complaints>error_patterns counterparts>simulated_values deck>input_deck "
    "measured>measured_quantity measurements>misfit originals>backups output_tables placement "
    "printed_numbers>output_text processes program result>result_parser template",
    ("metaheuristics.objectives", "runs"): "mpi_programs>mpi_launchers",
    (
        "metaheuristics.objectives.programs",
        "metaheuristics.objectives.programs",
    ): "_accuracy>simulated_values "
    "complaints>error_patterns counterparts>simulated_values deck>input_deck "
    "json_result>result_parser log_lines>output_text measured>measured_quantity "
    "measurements>misfit originals>backups printed_numbers>output_text result>result_parser",
    ("metaheuristics.samplers", "metaheuristics.samplers"): "_probes>tpe_cmaes _steady_cmaes "
    "_steady_swarm refining>tpe_cmaes steady_state>steady_genetic",
    ("metaheuristics.scipy_api", "metaheuristics.scipy_api"): "_equalities>constraints "
    "_excesses>constraint_results _group_calls _groups>rank_groups _mapped>worker_map "
    "_mapped_rows>worker_map _notes>driver _stalls>error_messages _stuck_workers>worker_processes "
    "_tasks>worker_map _termination>sigterm _wording>error_messages _worker>worker_processes "
    "bounds>arguments call>driver one_call>minimize scipy_arguments>arguments "
    "scipy_constraints>constraints",
    ("metaheuristics.trials", "metaheuristics.trials"): "_failures",
    ("runs", "_util"): "text_layout>table_layout text_numbers>decimal_numbers",
    ("runs", "runs"): "_async_maximum _file_waits _memory>memory_check _resharding>checkpoint "
    "_sharing>shared_folder_check _workers>worker_processes agreement>startup_checks "
    "milestones>startup_markers mpi_programs>mpi_launchers text_tables>table_reader",
    ("torch", "torch"): "_averagers>reshard _checksums _generators>rng_state _private>private_api "
    "_private_ddp>private_ddp_api link>comm_thread tested>version_check traffic>traffic_check",
    ("torch", "train"): "draws>torch_seeding model>torch_model",
    ("torch", "train.data"): "data>torch_dataset",
    ("torch.block_records", "torch.block_topk_codec"): "records>blocks values>value_codecs",
    ("torch.compression", "torch.compression"): "_samples>chunk_reducer advice>checks "
    "averager>chunk_reducer buckets>chunks lanes>streams migration>state muon_matrices>whitening "
    "operations>plain_torch optimizers>optimizer_hooks passes>plain_torch ranks>replica_group "
    "top_k>low_rank trial>auto_bits zero_watch>auto_bits",
    ("torch.compression.cuda", "torch.compression.cuda"): "passes>launch tables>codec",
    ("torch.hooks", "torch.hooks"): "devices>parameter_groups methods>state part>parameter_groups "
    "plan>parameter_groups residuals>saved_state stored>saved_state",
    ("torch.periodic_sync", "_util"): "trees>nested",
    ("torch.periodic_sync", "torch.periodic_sync"): "averaging>schemes edits>parameter_edits "
    "flush>final_residuals managed>framework_sync meter>report passes>kernel_calls "
    "restarts>reloaded_weights scheme>schemes staging>kernel_calls steps>step_hooks "
    "replica>model_tensors streaming>schemes tensors>tensor_consistency vectors>outer_optimizer",
    ("torch.periodic_sync.device", "torch.periodic_sync.device"): "bus>transfers",
    ("torch.periodic_sync.guards", "torch.periodic_sync.checks"): "finiteness "
    "hidden_ddp>hidden_traffic remedies>watchdog sketch traffic>hidden_traffic watchdog",
    ("torch.periodic_sync.state", "torch.periodic_sync"): "belonging>framework_sync",
    ("torch.periodic_sync.state", "torch.periodic_sync.state"): "fitness>validation outer>record",
    ("train", "averaging"): "trace>timeline",
    ("train", "train"): "_batches _dealing>server_tasks _loop_warnings>loop_checks "
    "_objects>object_messages baseline>evaluation delay>compression_delay losses>models "
    "meter>step_metrics optimisation>train_section trained>saved_model",
    ("train", "train.strategies"): "allreduce async_gossip asynchronous gossip local_sgd "
    "outer_step parameter_server sequencer>server_scheduler",
    ("train._averager", "averaging"): "agreement averager engine gradients>module_gradients "
    "methods>allreduce_step state",
    ("train._averager", "averaging.arrays"): "complex_leaves>leaves forms>specs leaves "
    "on_device>gpu_packing packing slots>real_arrays structure>pytree",
    ("train.data", "train.data"): "arrays>preprocessing npy>numpy_files npz>numpy_files "
    "samples>dataset shared>shared_memory",
    ("train.data.tables", "train.data.tables"): "alike>column_batches identifiers>selection "
    "notation>currency_and_percent pieces>chunks stacked>column_survey totals>non_data_rows "
    "cells>parsing unusual>prediction",
    ("train.strategies", "gossip"): "_exact_mixing>dense _mixing_weights>mixer _native_step "
    "_node_gossip>hierarchical _public_copies>quantized",
    ("train.strategies", "train.strategies"): "_ownership>exchange_ownership _server_slice "
    "_server_warnings>server_checks _speculation>server_scheduler _torch_optimizer "
    "sequencer>server_scheduler",
}
#: A former module, and today's.
MODULES = {
    f"{old}.{name.partition('>')[0]}": f"{new}.{name.rpartition('>')[2].lstrip('_')}"
    for (old, new), names in _BY_FOLDER.items()
    for name in names.split()
}
#: Today's module with the former name of a class in it, and today's name.
RENAMED = {
    "averaging.allreduce_step:ByExchange": "AllreduceStep",
    "averaging.allreduce_step:Checks": "CompressionChecks",
    "averaging.arrays.real_arrays:Slots": "RealArrays",
    "averaging.arrays.specs:Form": "ArraySpec",
    "averaging.call_times:_Inside": "_SharedSeconds",
    "averaging.checks.compression:CompressionWatch": "CompressionMonitor",
    "averaging.checks.unequal_modules:EqualityWatch": "EqualityMonitor",
    "averaging.checks.unused_result:DiscardWatch": "UnusedResultCheck",
    "averaging.gossip_step:ByGossip": "GossipStep",
    "averaging.methods:ByExchange": "AllreduceStep",
    "averaging.methods:ByGossip": "GossipStep",
    "averaging.wrappers:Counted": "WithStepCount",
    "averaging.wrappers:Exactly": "WithExactSteps",
    "averaging.wrappers:Watched": "WithChecks",
    "averaging.wrappers:WithGaps": "WithPadding",
    "averaging.wrappers:WithoutBadSteps": "WithoutNonfinite",
    "checkpointing.mapped_files:HeldParts": "HeldFiles",
    "checkpointing.mapped_files:MappedParts": "MappedFiles",
    "checkpointing.rank_files:Parts": "RankFiles",
    "checkpointing.rank_files:Run": "RunInfo",
    "_stored.checkpointers:Fates": "ReshardReport",
    "comm.adaptive_timeout:Patience": "AdaptiveTimeout",
    "comm.core.zero_skipping:Skipping": "ZeroSkipping",
    "comm.python_endpoint:Reference": "PythonEndpoint",
    "exchange.delta.correlation:NoiseWatch": "CorrelationMonitor",
    "exchange.delta.reducer:Changes": "DeltaReducer",
    "exchange.delta.references:Copies": "ReferenceVectors",
    "exchange.delta.reload_detection:JumpWatch": "ReloadDetector",
    "exchange.delta.thresholds:Rule": "Thresholds",
    "exchange.low_rank.reducer:LowRankMean": "LowRankChunk",
    "exchange.low_rank.shard:LowRankShare": "LowRankShard",
    "exchange.nonfinite:BadSteps": "NonfiniteSteps",
    "exchange.padding:DeviceGaps": "DevicePadding",
    "exchange.padding:Gaps": "Padding",
    "exchange.padding:Spread": "PaddedLayout",
    "exchange.quantized.fixed_format:QuantizedMean": "FixedFormatMean",
    "exchange.quantized.native_step:NativeCopies": "NativeReferences",
    "exchange.quantized.pipeline:Rooms": "LateBuffers",
    "exchange.quantized.quantizer:FewBitMean": "QuantizedChunk",
    "exchange.quantized.reducer:Quantized": "QuantizedReducer",
    "exchange.quantized.shard:QuantizedShare": "QuantizedShard",
    "exchange.reducer:DenseMean": "ExactReducer",
    "exchange.topk.adaptive:Course": "PhaseState",
    "exchange.topk.adaptive:TopKOrQuantized": "AdaptiveTopK",
    "exchange.topk.adaptive:Tries": "TrialPhases",
    "exchange.topk.plain:PlainTopK": "PlainTopKReducer",
    "exchange.topk.reducer:QuantizedTopK": "TopKReducer",
    "exchange.topk.sparse_exchange:OfCompressor": "CompressorAdapter",
    "gossip.checks.exact_diffusion_drift:ExactWatch": "ExactDiffusionCheck",
    "gossip.checks.shared_blocks:BlockWatch": "SharedBlockCheck",
    "gossip.dense:ShareMixer": "ShardMixer",
    "gossip.gpu:DeviceCopies": "DeviceQuantizedMixer",
    "gossip.hierarchical:NodeGossip": "HierarchicalMixer",
    "gossip.hierarchical:ShareGraph": "ShardGraph",
    "gossip.padding:Aligned": "PaddedMixer",
    "gossip.padding:DeviceAligned": "DevicePaddedMixer",
    "gossip.quantized:Copies": "NeighborReferences",
    "gossip.quantized:PublicCopies": "QuantizedMixer",
    "kernels.sketch:Fold": "Sketch",
    "metaheuristics.algorithms.indicator_constraints:Rivals": "IndicatorFlips",
    "metaheuristics.algorithms.indicator_constraints:Switches": "Indicators",
    "metaheuristics.algorithms.initial_guess:StartRule": "InitialGuessRule",
    "metaheuristics.algorithms.temperature:Steering": "AdaptiveTemperature",
    "metaheuristics.algorithms.user_operators:OwnMove": "UserMove",
    "metaheuristics.algorithms.user_operators:OwnOperator": "UserOperator",
    "metaheuristics.islands.constant_objective:Level": "ConstantObjectiveCheck",
    "metaheuristics.objectives.programs.backups:Originals": "Backups",
    "metaheuristics.objectives.programs.error_patterns:Complaints": "ErrorPatterns",
    "metaheuristics.objectives.programs.simulated_values:Counterpart": "SimulatedValueReader",
    "metaheuristics.samplers.steady_cmaes:_Calm": "_ForNoise",
    "metaheuristics.scipy_api.driver:Notes": "ResumeState",
    "metaheuristics.scipy_api.worker_map:Mapped": "MappedObjective",
    "torch.comm_thread:Link": "CommThread",
    "torch.compression.auto_bits:Trial": "BitsTuner",
    "torch.compression.auto_bits:ZeroWatch": "ZeroMonitor",
    "torch.compression.chunk_reducer:Averager": "ChunkReducer",
    "torch.periodic_sync.checks.hidden_traffic:Traffic": "HiddenTraffic",
    "torch.periodic_sync.outer_optimizer:Loan": "CopyOnKeep",
    "torch.periodic_sync.state.validation:Fitness": "StateValidator",
    "train.data.tables.column_batches:Together": "ColumnGroup",
    "train.data.tables.prediction:Unusual": "DriftCounter",
    "train.server_tasks:Dealer": "TaskIterator",
    "train.strategies.server_checks:LoopWatch": "LoopChecks",
}
#: A former class that another one replaces, or that is not in the module that `MODULES` gives.
CLASSES = {
    "_compat.settings:OldLocalSGDConfig": "train.strategies.local_sgd:LocalSGDConfig",
    "_compat.strategies:_HeavyBall": "train.strategies.outer_step:OuterStep",
    "_compat.sweeps:Matrix": "experiments.sweep:Sweep",
    "averaging.checks.unused_result:UnusedResultCheck": "_stored.pickles:Dropped",
    "averaging.gossiped_gradients:GradientWatch": "_stored.pickles:Dropped",
    "comm.gossip.neighbor_exchange:_Workspace": "_stored.pickles:Dropped",
    "comm.neighbor_exchange:_Workspace": "_stored.pickles:Dropped",
    "comm.point_to_point:_UnderWay": "_stored.pickles:Dropped",
    "exchange._by_nodes:ByNodes": "exchange.quantized.few_bits_exchange:FewBits",
    "exchange._direct:DirectFewBits": "_stored.averager_pickles:DirectFewBits",
    "exchange.changes.segments:Sender": "exchange.delta.buffers:Sender",
    "exchange.nodes.shares:ByNodes": "exchange.quantized.few_bits_exchange:FewBits",
    "exchange.quantized:QuantizedMean": "exchange.quantized.fixed_format:FixedFormatMean",
    "exchange.sparse:_DirectTopK": "exchange.topk.sparse_exchange:Sparse",
    "exchange.sparse:_SparseByNodes": "exchange.topk.sparse_exchange:Sparse",
    # A pickle has a single rank, on which this part is never called.
    "exchange.top_k.exchange:DirectionsAndTopK": "exchange.quantized.few_bits_exchange:FewBits",
    "exchange.top_k.exchange:TopKShare": "exchange.low_rank.shard:LowRankShard",
    "exchange.top_k.mean:TopKMean": "exchange.low_rank.reducer:LowRankChunk",
    "gossip.weights:OverlapTuning": "_stored.pickles:DroppedTuple",
    "runs.run_folder:_Summary": "_stored.pickles:Summary",
    "train._averager.methods:ByGossip": "averaging.gossip_step:GossipStep",
    "train.strategies._exact_mixing:ExactMixing": "gossip.dense:MomentumMixer",
    "train.strategies._exact_mixing:PlainMixing": "gossip.dense:ListMixer",
} | {
    f"averaging.methods:_{name}": "_stored.averager_pickles:make_mean"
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
