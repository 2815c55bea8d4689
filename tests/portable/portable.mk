# The kernels and the package on aarch64.

.PHONY: portable

AARCH64  := aarch64-linux-gnu
QEMU      = $(shell command -v qemu-aarch64-static || command -v qemu-aarch64)
portable: $(VENV)/.created $(VENV)/portable/here $(VENV)/portable/$(AARCH64)  ## on aarch64, by QEMU: compare the kernels' bits, and run `paropt selftest` on 2 ranks
	@here=$$($(VENV)/portable/here) && \
	  there=$$($(QEMU) -L /usr/$(AARCH64) $(VENV)/portable/$(AARCH64)) && \
	  echo "here $$here, aarch64 $$there" && test "$$here" = "$$there"
	@$(call requirements,p["project"]["dependencies"] + p["build-system"]["requires"]) > $(VENV)/portable/requirements.txt
	@$(BIN)/python tests/surroundings.py \
	  tests/portable/selftest.sh $(VENV)/portable/arm $(QEMU) $(BIN)/python $(VENV)/portable/requirements.txt

$(VENV)/portable/here $(VENV)/portable/$(AARCH64): tests/portable/digest.cpp csrc/collectives/algorithms/fold.cpp $(KERNELS) $(wildcard csrc/*/*.hpp csrc/*/*/*.hpp tests/fake/*.hpp)
	@command -v $(AARCH64)-g++ >/dev/null && test -n "$(QEMU)" || { \
	  echo "aarch64 needs a cross compiler and QEMU: apt-get install g++-$(AARCH64) qemu-user-static"; exit 1; }
	@mkdir -p $(@D)
	@$(if $(findstring here,$(@F)),g++,$(AARCH64)-g++ -Wall -Wextra -Werror) -std=c++17 -O1 \
	  -ffp-contract=off -fopenmp -Icsrc $(filter %.cpp,$^) -o $@
