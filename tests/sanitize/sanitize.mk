# The kernels and collectives, built with sanitizers.

.PHONY: sanitize

SANITIZE := -fsanitize=address,undefined -fno-sanitize-recover=undefined -fno-omit-frame-pointer -O1 -g1 \
            -U_FORTIFY_SOURCE
sanitize: build $(VENV)/.test-tools  ## test the kernels and all collectives under AddressSanitizer and UBSan
	@PAROPT_BUILD_CUDA=0 PAROPT_BUILD_MPI=1 PAROPT_BUILD_MPICXX=$(CURDIR)/$(BIN)/mpicxx \
	  PAROPT_BUILD_FLAGS="$(SANITIZE)" PAROPT_BUILD_BINDING_FLAGS=-O0 \
	  $(BIN)/python setup.py -q build \
	  --build-base $(VENV)/sanitized/build --build-lib $(VENV)/sanitized/lib
	@$(RUNNER) $@
