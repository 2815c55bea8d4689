# The virtual environment, and what pip installs into it. A stamp file records each set of packages.

.PHONY: tools test-tools gate-tools

# --no-compile: Python compiles the few modules that are imported, pip would compile all.
INSTALL := $(BIN)/python -m pip --quiet install --no-compile $(LOWEST:%=-c $(VENV)/%.txt)
ifeq ($(MPI),system)
  MPI_WHEEL :=
  MPI4PY    := --no-cache-dir --no-binary=mpi4py mpi4py
else
  MPI_WHEEL := $(MPI)
  MPI4PY    := mpi4py
endif
# PyPI has no wheel of mpi4py 4.0, which needs a setuptools as old as itself and a Cython to match.
# Typer gets a click of its time. That is no constraint, since transformers could not be installed.
ifdef LOWEST
  OLD_CLICK := click==8.1.7
  OLD_TOOLS := wheel==0.43.0 cython==3.0.10 $(OLD_CLICK)
  MPI4PY    := --no-cache-dir --no-build-isolation mpi4py
endif

# The compiler that setuptools will call: CXX where the user has set it, else Python's own.
COMPILER = $(if $(filter default undefined,$(origin CXX)),$$($(PYTHON) -c \
  'import sysconfig; print((sysconfig.get_config_var("CXX") or "c++").split()[0])'),$(CXX))

# A missing tool stops make with the command that installs it.
tools:
	@command -v $(PYTHON) >/dev/null || { \
	  echo "$(PYTHON) is missing: apt-get install python3 (or set PYTHON=)"; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 12))' || { \
	  echo "$(PYTHON) is $$($(PYTHON) -V), 3.12 or newer is needed: set PYTHON=python3.12"; exit 1; }
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || { \
	  echo "Python's venv module is missing: apt-get install python3-venv"; exit 1; }
	@test -f "$$($(PYTHON) -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h" || { \
	  echo "Python's headers are missing: apt-get install python3-dev"; exit 1; }
	@cxx="$(COMPILER)"; command -v $$cxx >/dev/null || { \
	  echo "no C++ compiler ($$cxx): apt-get install g++ (or set CXX=)"; exit 1; }
	@test "$(MPI)" != system || command -v mpicxx >/dev/null || { \
	  echo "MPI=system but no mpicxx on PATH: apt-get install libopenmpi-dev (or load your MPI module)"; exit 1; }

$(VENV)/.created:
	@$(MAKE) tools
	@echo "creating the environment $(VENV)"
	@$(PYTHON) -m venv $(VENV)
	@# Object files are filed by compiler and flags, so those of another environment can be reused.
	@for built in $(wildcard .venv-*/build); do cp -au $$built $(VENV)/; done
	@touch $@

# Some of the requirements in pyproject.toml, one per line.
requirements = $(BIN)/python -c 'import tomllib; p = tomllib.load(open("pyproject.toml", "rb")); \
  extra = p["project"]["optional-dependencies"]; print(*(r for r in $(1) if "[" not in r), sep="\n")'

# Constraints for pip: each lower bound as an exact version. PyTorch has its own pin, and pins NVRTC.
# mpi4py 4.0 does not compile with MPICH 5.
$(VENV)/lowest.txt: $(VENV)/.created pyproject.toml
	@$(call requirements,sum(extra.values(), p["project"]["dependencies"] + p["build-system"]["requires"])) \
	  | sed -n '/^torch>/d; /^nvidia-/d; s/>=/==/p' | sort -u > $@
	@echo 'mpich<5' >> $@

# The build requirements come first, so that the others are installed while the kernels compile.
$(VENV)/.build-tools: $(VENV)/.created pyproject.toml $(LOWEST:%=$(VENV)/%.txt)
	@$(call requirements,p["build-system"]["requires"]) > $@.txt
	@echo "installing $(MPI_WHEEL)" $$(sed 's/[^a-zA-Z0-9_-].*//' $@.txt)
	@$(INSTALL) $(MPI_WHEEL) $(OLD_TOOLS) -r $@.txt
	@touch $@

# The requirements of a first run; the targets for tests, docs and lint install their own.
$(VENV)/.dependencies: $(VENV)/.build-tools
	@$(call requirements,p["project"]["dependencies"] + extra["data"] + extra["plots"]) > $@.txt
	@echo "installing" $$(sed 's/[^a-zA-Z0-9_-].*//' $@.txt)
	@$(if $(LOWEST),MPICC=$(MPICXX:cxx=cc) CFLAGS=-O0) $(INSTALL) $(MPI4PY) -r $@.txt
	@touch $@

# These get wheels for a new Python only after months, and are hard to compile. Few tests need them.
LATE_WHEELS := h5py|scikit-image
$(VENV)/.test-tools: $(VENV)/.dependencies pyproject.toml
	@$(call requirements,extra["test"]) > $@.txt
	@echo "installing the requirements of: test"
	@$(INSTALL) $$(grep -vE '^($(LATE_WHEELS))' $@.txt)
	@for one in $$(grep -E '^($(LATE_WHEELS))' $@.txt); do $(INSTALL) --only-binary=:all: $$one \
	  || $(if $(STRICT),exit 1,echo "no wheel of $$one could be installed; its tests will skip"); done
	@touch $@

$(VENV)/.%-tools: $(VENV)/.dependencies pyproject.toml
	@$(call requirements,extra["$*"]) > $@.txt
	@echo "installing the requirements of: $*"
	@$(INSTALL) -r $@.txt
	@touch $@

$(VENV)/.pytest: $(VENV)/.created
	@$(INSTALL) pytest pytest-timeout numpy
	@touch $@

# A new Python has only later versions. One that was asked for is not replaced.
TORCH_VERSION := $(or $(TORCH),$(if $(LOWEST),2.8.0,2.16.0))
# $(call install_torch,FURTHER REQUIREMENTS)
install_torch = $(INSTALL) torch==$(TORCH_VERSION) expecttest $(1) $(if $(TORCH)$(LOWEST),,|| { \
  echo "trying a later PyTorch than $(TORCH_VERSION)"; $(INSTALL) "torch>$(TORCH_VERSION)" expecttest $(1); })
$(VENV)/.torch: $(VENV)/.test-tools
	@echo "installing PyTorch"
	@$(call install_torch)
	@touch $@

PINNED_JAX := jax==0.12.2 flax==0.12.13 equinox==0.13.8
$(VENV)/.jax: $(VENV)/.test-tools
	@echo "installing JAX, Flax and Equinox"
	@$(INSTALL) $(PINNED_JAX)
	@touch $@

FRAMEWORK_EXTRAS := extra["finetune"] + extra["accelerate"] + extra["lightning"]
# After the pinned PyTorch, or peft would bring the newest one.
$(VENV)/.finetune-tools: $(VENV)/.torch
	@$(call requirements,$(FRAMEWORK_EXTRAS)) > $@.txt
	@echo "installing" $$(sed 's/[^a-zA-Z0-9_-].*//' $@.txt)
	@$(INSTALL) -r $@.txt
	@$(if $(LOWEST),$(INSTALL) --no-deps $(OLD_CLICK))
	@touch $@

test-tools: build $(VENV)/.finetune-tools $(VENV)/.nvrtc-tools $(if $(MPI_WHEEL),$(VENV)/.other-mpi)

# The versions with which the searches' trajectories were stored; with others a difference only skips.
PINNED_SEARCH = $(shell sed -nE 's/^ "([a-z]+)": "(.*)",?$$/\1==\2/p' tests/unit/metaheuristics/trajectories.json)
# All requirements in one call of pip, which runs while the kernels compile.
gate-tools: $(VENV)/.installed $(VENV)/.gate-tools
$(VENV)/.gate-tools: $(VENV)/.dependencies
	@$(call requirements,extra["test"] + extra["lint"] + extra["docs"] + extra["nvrtc"] + $(FRAMEWORK_EXTRAS)) > $@.txt
	@$(call install_torch,$(PINNED_JAX) $(PINNED_SEARCH) -r $@.txt)
	@touch $(patsubst %,$(VENV)/.%,test-tools lint-tools docs-tools torch jax finetune-tools nvrtc-tools gate-tools)
$(VENV)/.installed: | $(if $(filter gate-tools,$(MAKECMDGOALS)),$(VENV)/.gate-tools)
