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
