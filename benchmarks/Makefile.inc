# The benchmarks; included by the Makefile at the root. README.md here lists all of them.

.PHONY: bench bench-gpu bench-search convergence

# The codecs need another version of NumPy, hence a separate environment.
CODEC_BASELINES := pyfastpfor pcodec pyroaring blosc2 zstandard numpy
bench: build $(VENV)/.test-tools $(VENV)/.bench-baselines  ## time kernels and collectives against baselines, write docs/benchmarks
	@for subject in topk quantize index_codec threads; do \
	  $(BIN)/python benchmarks/kernels/bench_$$subject.py --json benchmarks/results/$$subject.json \
	    $$([ $$subject = index_codec ] && echo --baselines $(VENV)/codecs/bin/python) || exit 1; \
	done
	@$(BIN)/python benchmarks/collectives/bench_sparse_allreduce.py --places node
	@$(BIN)/python benchmarks/collectives/bench_collectives.py --places node
	@$(MPIEXEC) -n 2 $(BIN)/python -m mpi4py benchmarks/collectives/bench_message_sizes.py \
	  --json benchmarks/results/message_sizes.json
	@$(MPIEXEC) -n 2 $(BIN)/python benchmarks/training/bench_torch.py --json benchmarks/results/torch.json
	@$(BIN)/python benchmarks/collectives/bench_allreduce.py --rounds 3 --repeats 15 --gloo $(VENV) \
	  $(patsubst %/.installed,--mpi %,$(wildcard .venv-*/.installed)) \
	  --json benchmarks/results/allreduce.json
	@$(BIN)/python benchmarks/collectives/bench_allreduce.py --ranks 4 --rounds 1 --repeats 5 \
	  $(patsubst %/.installed,--mpi %,$(wildcard .venv-*/.installed)) \
	  --json benchmarks/results/allreduce_4.json
	@$(BIN)/python benchmarks/report.py

convergence: build $(VENV)/.torch  ## train with every strategy on the data in DATA, and print how it converges
	@$(BIN)/python benchmarks/training/bench_convergence.py $(if $(DATA),--data $(DATA))

# One target for everything, since a GPU may be available for an hour only; it prints a table last.
bench-gpu: export PAROPT_BUILD_CUDA = 1
bench-gpu: build $(VENV)/.test-tools  ## build, test and measure the CUDA kernels on this machine's GPU
	@$(BIN)/python -c 'import sys; from paropt_hpc.kernels import device; sys.exit(device.why_none() or 0)'
	@$(INSTALL) 'cupy-cuda13x>=13' cuda-cccl torch nvidia-nvcomp-cu13 || echo "not all baselines can be installed"
	@$(shell command -v compute-sanitizer >/dev/null && echo compute-sanitizer --error-exitcode 9) \
	  $(BIN)/python -m pytest -q -k gpu tests/cuda tests/unit/train/test_gpu.py
	@$(BIN)/paropt selftest
	@$(BIN)/python benchmarks/kernels/bench_cuda.py --json benchmarks/results/cuda.json

# Optimisers of other packages, in a separate environment.
SEARCH_BASELINES := numpy scipy pygmo pyswarms pymoo simanneal cma coco-experiment
SEARCH       := $(VENV)/search/bin/python
bench-search: build $(VENV)/.search-baselines  ## compare metaheuristics with baselines: speed, quality, BBOB
	@$(BIN)/python benchmarks/search/bench_metaheuristics.py --baselines $(SEARCH) --repeats 3 \
	  --json benchmarks/results/metaheuristics.json
	@$(BIN)/python benchmarks/search/bench_bbob.py --baselines $(SEARCH) --json benchmarks/results/bbob.json
	@$(BIN)/python benchmarks/search/bench_classics.py --baselines $(SEARCH) --json benchmarks/results/classics.json
	@$(BIN)/python benchmarks/search/bench_search_memory.py --json benchmarks/results/search_memory.json
	@$(BIN)/python benchmarks/search/bench_search_ranks.py --json benchmarks/results/search_ranks.json
	@$(BIN)/python benchmarks/report.py

$(VENV)/.search-baselines: $(VENV)/.created
	@$(PYTHON) -m venv $(VENV)/search
	@$(SEARCH) -m pip --quiet install $(SEARCH_BASELINES)
	@touch $@

$(VENV)/.bench-baselines: $(VENV)/.torch
	@$(INSTALL) 'matplotlib>=3.8'
	@$(PYTHON) -m venv $(VENV)/codecs
	@$(VENV)/codecs/bin/python -m pip --quiet install $(CODEC_BASELINES)
	@touch $@
