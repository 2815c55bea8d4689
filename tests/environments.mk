# The tests that need other libraries, or a cluster of their own. tests/jobs.py lists their jobs.

.PHONY: test-openmpi test-lowest test-newest test-wheel test-slurm test-cluster

# The jobs of a target, in the environment that the variables of this call select.
jobs-of-%: build $(VENV)/.test-tools
	@$(RUNNER) $*

# Optimizing pybind11 takes a third of a build. test-wheel has it optimized, for both MPI libraries.
test-openmpi test-lowest: export PAROPT_BUILD_BINDING_FLAGS ?= -O0

test-openmpi:  ## with Open MPI: the tests that depend on the MPI library or its launcher
	@$(MAKE) MPI=openmpi jobs-of-$@

test-lowest:  ## with the lowest versions that pyproject.toml admits, PyTorch's too
	@$(MAKE) VERSIONS=lowest TORCH=2.8.0 jobs-of-$@

test-newest: tools  ## run `make test` and install as the README says, with the newest Python here (or PYTHON=) and the newest PyTorch, frameworks and JAX
	@$(PYTHON) tests/surroundings.py $(PYTHON) tests/newest $(if $(findstring command,$(origin PYTHON)),$(PYTHON))

test-wheel: wheel $(VENV)/.pytest  ## install the wheel without a compiler; run it with four MPI libraries, none, PyTorch and Numba
	@$(RUNNER) $@

test-slurm: build $(VENV)/.finetune-tools  ## start a Slurm cluster of three nodes on this machine, and submit jobs to it
	@PATH=$(CURDIR)/$(BIN):$$PATH $(RUNNER) $@

# The first starts of 0.14.0 fail on NFS, which shows that the guests reveal such faults.
FAILS_ON_NFS := $(VENV)/release/package-21202ba
test-cluster: build $(VENV)/.test-tools $(FAILS_ON_NFS)  ## run jobs on two virtual machines with NFS, RDMA and Slurm
	@PAROPT_TEST_RELEASE=$(FAILS_ON_NFS) $(RUNNER) $@
