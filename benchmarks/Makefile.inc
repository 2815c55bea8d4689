# The benchmarks; included by the Makefile at the root. README.md here lists all of them.

.PHONY: bench bench-readme bench-check bench-tools bench-gpu bench-search convergence

# Other libraries, in environments of their own.
BASELINES ?= .venv-baselines
BOTH_MPIS := --mpi $(VENV) --mpi .venv-openmpi
RIVALS    := --baselines $(BASELINES)/bin/python

# $(call measure,SCRIPT,RESULT)
measure = $(BIN)/python benchmarks/$(1).py --json benchmarks/results/$(2).json

README_PARTS := demo readme-report methods inversion accel embedding memory ring dense-sums zeros topk codecs gossip-method step-threads minimize
measure.demo          = $(call measure,training/bench_demo,demo)
measure.readme-report = $(call measure,training/bench_readme_report,readme_report)
measure.methods       = $(call measure,collectives/bench_method_speed,method_speed)
measure.inversion     = $(call measure,slow_links/bench_inversion,inversion)
measure.accel         = $(call measure,collectives/bench_accel,accel)
measure.embedding     = $(call measure,collectives/bench_embedding,embedding)
measure.memory        = $(call measure,collectives/bench_method_memory,method_memory)
measure.ring          = $(call measure,collectives/bench_ring,ring) $(BOTH_MPIS)
measure.dense-sums    = $(call measure,collectives/bench_dense_sums,dense_sums) $(BOTH_MPIS)
measure.zeros         = $(call measure,collectives/bench_zeros,zeros) $(BOTH_MPIS)
measure.topk          = $(call measure,kernels/bench_topk,topk) --repeats 11
measure.codecs        = $(call measure,kernels/bench_index_codec,index_codec) $(RIVALS)
measure.gossip-method = $(call measure,slow_links/bench_gossip_method,gossip_method) --again --parts times
measure.step-threads  = $(call measure,collectives/bench_step_threads,step_threads)
measure.minimize      = $(call measure,search/bench_metaheuristics,minimize) --minimize --repeats 5

MANUAL_PARTS := tolerance dispatcher blas-loop
measure.blas-loop     = $(call measure,collectives/bench_blas_loop,blas_loop)
measure.tolerance     = $(call measure,collectives/bench_tolerance,tolerance) --again --hosts 2 && \
                        $(subst $(VENV),.venv-openmpi,$(call measure,collectives/bench_tolerance,tolerance)) --again --hosts 2
measure.dispatcher    = $(BIN)/python -m pip --quiet install libensemble==1.6.1 && $(call measure,search/bench_dispatcher,dispatcher)

# One after another, also under make -j. A part that fails does not stop the others.
measure_parts = failed=; $(foreach part,$(or $(PARTS),$(1)),echo "==== $(part)"; \
  $(or $(measure.$(part)),$(error $(part) is no part; use some of $(1))) || failed="$$failed $(part)";) \
  $(BIN)/python benchmarks/report.py && test -z "$$failed" || { echo "FAILED$$failed"; exit 1; }

bench-readme: bench-tools  ## as root: time the README's kernels and runs, and the steps of Averager, or PARTS="..."
	@$(call measure_parts,$(README_PARTS))

bench: bench-tools  ## time the other figures of docs/benchmarks, or PARTS="..."; some need root
	@$(call measure_parts,$(MANUAL_PARTS))

bench-check: build  ## name the README's figures that were measured before this version
	@$(BIN)/python benchmarks/check_readme.py

bench-tools: build $(VENV)/.torch $(BASELINES)/.baselines
	@$(MAKE) MPI=openmpi build

# Steps to the same loss, on the data in DATA.
convergence: build $(VENV)/.finetune-tools
	@$(call measure,slow_links/bench_top_k_method,top_k_method) --again --parts steps owners before after --data "$(or $(DATA),$(error set DATA to the folder of MNIST and the text))"
	@$(call measure,slow_links/bench_loops,loops) --again --data "$(DATA)"
	@$(call measure,slow_links/bench_steady_loops,steady_loops) --again --data "$(DATA)"
	@$(call measure,slow_links/bench_solvers,solvers) --data "$(DATA)"
	@$(call measure,slow_links/bench_gossip_method,gossip_method) --again --parts steps
	@$(call measure,slow_links/bench_gossip_tracking,gossip_tracking) --again --data "$(DATA)"

# A GPU may be available for minutes only, so the answer comes before the large downloads. The wheels
# follow the driver, except that PyPI's PyTorch exists only for CUDA 13.
DRIVER_CUDA = $(shell $(BIN)/python -c 'import ctypes as c; c.CDLL("libcuda.so.1").cuDriverGetVersion(c.byref(v := c.c_int())); print(min(13, v.value // 1000))' 2>/dev/null)
ON_GPUS     = $(MPIEXEC) -n $(or $(NP),$$($(BIN)/python -c 'from paropt_hpc.kernels import device; print(device.count())'))
bench-gpu: export PAROPT_BUILD_CUDA = 1
bench-gpu: export PAROPT_CUDA_ARCH ?= native
bench-gpu: build  ## check and time Averager and the kernels on this machine's GPUs; ARGS go to paropt bench
	@$(BIN)/python -c 'import sys; from paropt_hpc.kernels import device; sys.exit(device.why_none() or 0)'
	@$(BIN)/python -c 'import cupy' 2>/dev/null || $(INSTALL) 'cupy-cuda$(DRIVER_CUDA)x[ctk]' || echo "CuPy cannot be installed"
	@$(INSTALL) nvidia-nccl-cu$(DRIVER_CUDA) matplotlib || echo "NCCL cannot be installed"
	@$(ON_GPUS) $(BIN)/paropt selftest
	@$(ON_GPUS) $(BIN)/paropt bench $(ARGS)
	@$(INSTALL) cuda-cccl nvidia-nvcomp-cu$(DRIVER_CUDA) $(if $(filter 13,$(DRIVER_CUDA)),torch) || echo "not all baselines can be installed"
	@$(BIN)/python benchmarks/gpu/bench_kernels.py $(KERNEL_ARGS)
	@$(if $(shell command -v compute-sanitizer),compute-sanitizer --error-exitcode 9 $(BIN)/paropt selftest)

# Optimisers of other packages, in a separate environment.
SEARCH_BASELINES := numpy scipy pygmo pyswarms pymoo simanneal cma coco-experiment fcmaes minionpy
SEARCH       := $(VENV)/search/bin/python
bench-search: build $(VENV)/.search-baselines  ## compare what our metaheuristics and other libraries find
	@$(BIN)/python benchmarks/search/bench_search_clock.py --baselines $(SEARCH) --json benchmarks/results/search_clock.json
	@$(BIN)/python benchmarks/search/bench_guesses.py --baselines $(SEARCH) --json benchmarks/results/guesses.json --again
	@$(BIN)/python benchmarks/report.py

$(VENV)/.search-baselines: $(VENV)/.created
	@$(PYTHON) -m venv $(VENV)/search
	@$(SEARCH) -m pip --quiet install $(SEARCH_BASELINES)
	@touch $@

# The fastest of the libraries that codec_worker.py can run.
$(BASELINES)/.baselines:
	@$(PYTHON) -m venv $(BASELINES)
	@$(BASELINES)/bin/python -m pip --quiet install numpy pyfastpfor
	@touch $@
