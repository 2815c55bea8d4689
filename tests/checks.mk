# Checks beside the test jobs: their coverage, faults in real runs, and the lint of CI's own files.

.PHONY: coverage covered-tests chaos lint-workflow

# Each rank, and each process that a test starts, writes a file of its own. A killed one may leave it unreadable.
coverage: export COVERAGE_FILE = $(CURDIR)/build/coverage/data
coverage: build $(VENV)/.coverage-tools  ## list the lines of Python that no rank reaches in the tests of the gate, or in PARTS="..."
	@rm -rf build/coverage && mkdir -p build/coverage; status=0; \
	COVERAGE_PROCESS_START="$(CURDIR)/pyproject.toml" $(MAKE) -k PARTS= $(or $(PARTS),covered-tests) || status=1; \
	$(BIN)/python -W ignore -m coverage combine -q && rm -f build/coverage/data.*; \
	for step in report "html -d build/coverage/html"; do $(BIN)/python -m coverage $$step || exit; done; \
	exit $$status

covered-tests: test test-gate

CHAOS_SECONDS ?= 3600
# With more ranks than cores, a waiting rank must yield its core.
chaos: export MPIR_CVAR_POLLS_BEFORE_YIELD = 1
chaos: export MPIR_CVAR_ENABLE_HEAVY_YIELD = 1
chaos: export OMPI_MCA_mpi_yield_when_idle = 1
chaos: build  ## inject faults into real runs for CHAOS_SECONDS (3600), list which they survive
	@$(BIN)/python tests/surroundings.py $(BIN)/python tests/chaos --bin $(BIN) --seconds $(CHAOS_SECONDS)

ACTIONLINT = $(or $(shell command -v actionlint),$(VENV)/actionlint/bin/actionlint)
lint-workflow:  ## check the GitHub workflow with actionlint, and the scripts of .ci with shellcheck
	@test -x $(ACTIONLINT) || micromamba create -qy -p $(CURDIR)/$(VENV)/actionlint -c conda-forge actionlint \
	  || { echo "actionlint is missing: put it or micromamba on PATH"; exit 1; }
	@$(ACTIONLINT) .github/workflows/*.yml && shellcheck .ci/* tests/*/*.sh tests/virtual_cluster/guest/init
