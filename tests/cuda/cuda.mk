# The tests of the CUDA kernels that need nvcc, and the tools of those with CuPy.

.PHONY: test-cuda test-nvcc gpu-tools

test-cuda:  ## all tests of the CUDA kernels: emulated, as PTX, with CuPy, compiled by nvcc, and on a GPU if there is one
test-nvcc:  ## compile the CUDA kernels by nvcc, and check their registers and memory
# The oldest and the newest GPU architecture; each further one takes as long to compile.
test-cuda test-nvcc:
	@$(if $(PYPI_CUDA),$(MAKE) $(PYPI_CUDA))
	@PAROPT_BUILD_CUDA=1 PAROPT_CUDA_ARCH=$${PAROPT_CUDA_ARCH:-75,90} $(PYPI_CUDA:%=CUDA_HOME="$(CURDIR)/%") \
	  $(MAKE) jobs-of-$@

# tests/cuda/runtime installs CuPy and Numba's CUDA target into a folder that only these tests see.
gpu-tools: build $(VENV)/.test-tools $(VENV)/.nvrtc-tools
	@$(BIN)/python tests/cuda/runtime $(BIN)/python -c "import cupy, numba.cuda"

# ---- one real GPU ---------------------------------------------------------------------------------

.PHONY: test-gpu gpu-wheels rehearse-gpu a-gpu gpu-libraries cuda-wheel

# $(call check_gpu,ENVIRONMENT)
check_gpu = PATH="$(CURDIR)/$(1)/bin:$$PATH" $(if $(filter system,$(MPI)),,PAROPT_MPIEXEC=$(CURDIR)/$(1)/bin/mpiexec) \
  exec $(1)/bin/python tests/cuda/runtime $(CURDIR)/$(1)/bin/python tests/gpu/runner $(PARTS) \
  $(RESULTS:%=--results %) $(LIMIT:%=--limit %) $(CORES:%=--cores %)
# An environment of its own, since the other tests must not find CuPy.
GPU_VENV := .venv-gpu-$(if $(WHEELS),offline,$(MPI))

test-gpu: a-gpu  ## check and time everything on one real GPU; WHEELS=folder needs no network, PARTS="..." takes some
ifdef WHEELS
	@$(PYTHON) tests/gpu/offline.py $(WHEELS) $(GPU_VENV)
else
	@PAROPT_CUDA_ARCH=$${PAROPT_CUDA_ARCH:-native} $(MAKE) VENV=$(GPU_VENV) gpu-libraries
endif
	@$(GPU_VENV)/bin/python -c 'import sys; from paropt_hpc.kernels import device; sys.exit(device.why_none() or 0)'
	@unset EMULATED_GPUS; $(call check_gpu,$(GPU_VENV))

# It asks the driver itself, so that nothing is downloaded or compiled in vain.
a-gpu:
	@$(PYTHON) -c 'import ctypes, sys; sys.exit(ctypes.CDLL("libcuda.so.1").cuInit(0))' 2>/dev/null || { \
	  echo "NVIDIA's driver finds no GPU here; use a node with one, or GPUs in software: make rehearse-gpu"; exit 1; }

# $(call with_nvcc,TARGET)
with_nvcc = $(if $(PYPI_CUDA),$(MAKE) $(PYPI_CUDA) &&) PAROPT_BUILD_CUDA=1 $(PYPI_CUDA:%=CUDA_HOME="$(CURDIR)/%") $(MAKE) $(1)
gpu-libraries:
	@+$(call with_nvcc,build)
	@$(MAKE) $(VENV)/.gpu-libraries
# PyTorch is named so that pip keeps the versions of NVIDIA's libraries that it pins.
$(VENV)/.gpu-libraries: $(VENV)/.finetune-tools
	@echo "installing CuPy, NCCL, numba-cuda and JAX for CUDA $(DRIVER_CUDA)"
	@$(INSTALL) torch 'cupy-cuda$(DRIVER_CUDA)x[ctk]' nvidia-nccl-cu$(DRIVER_CUDA) 'numba-cuda[cu$(DRIVER_CUDA)]'
	@$(INSTALL) torch 'jax[cuda$(DRIVER_CUDA)]' || echo "JAX cannot be installed; its checks will not run"
	@touch $@

# An image for machine learning has the other requirements. Its mpi4py may be tied to another MPI.
gpu-wheels: FOLDER = $(or $(WHEELS),dist/gpu-wheels)
gpu-wheels: DOWNLOAD = $(PYTHON) -m pip --quiet download --only-binary=:all: --dest $(FOLDER)
gpu-wheels:  ## collect the wheels for `make test-gpu WHEELS=folder`; PYTHON must have the version of that machine
	@test "$(origin WHEEL)" = undefined -o -f "$(WHEEL)" || { \
	  echo 'WHEEL="$(WHEEL)" is no file; name one wheel, or leave WHEEL out to build one'; exit 1; }
	@test -z "$$(ls $(FOLDER)/*.whl 2>/dev/null)" -o -f $(FOLDER)/.collected || { \
	  echo "$(FOLDER) has other wheels, which would be installed too; name a new folder by WHEELS="; exit 1; }
	@$(if $(WHEEL),,$(MAKE) VENV=$(WHEEL_VENV) cuda-wheel)
	@mkdir -p $(FOLDER) && touch $(FOLDER)/.collected && rm -f $(FOLDER)/*.whl
	@cp $(or $(WHEEL),$(WHEEL_VENV)/dist/*.whl) $(FOLDER)
	@$(DOWNLOAD) $(MPI_WHEEL) mpi4py pydantic 'tomlkit>=0.13.3,!=0.15.0,!=0.15.1'
	@$(DOWNLOAD) --no-deps pytest-mpi
	@du -sh $(FOLDER)
WHEEL_VENV = .venv-gpu-$(notdir $(PYTHON))-$(MPI)
cuda-wheel:
	@+$(call with_nvcc,$(VENV)/.wheel)

rehearse-gpu: gpu-tools  ## run what `make test-gpu` can on GPUs in software
	@export EMULATED_GPUS=$${EMULATED_GPUS:-1}; $(call check_gpu,$(VENV))
