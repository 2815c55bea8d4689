# Fuzzing the decoders with libFuzzer.

.PHONY: fuzz fuzz-tools

FUZZ_SECONDS ?= 60
fuzz: $(VENV)/fuzz/fuzz_decoders  ## feed hostile bytes to the decoders for FUZZ_SECONDS (60)
	@mkdir -p $(VENV)/fuzz/corpus
	@cd $(VENV)/fuzz && ./fuzz_decoders -max_total_time=$(FUZZ_SECONDS) -max_len=8192 \
	  -verbosity=0 -print_final_stats=1 corpus $(CURDIR)/tests/fuzz/corpus

# By linking, since clang can be installed without its runtime libraries.
fuzz-tools:
	@echo 'extern "C" int LLVMFuzzerTestOneInput() { return 0; }' \
	  | clang++ -fsanitize=fuzzer,address,undefined -xc++ - -o /dev/null || { \
	  echo "libFuzzer needs clang and its runtime: apt-get install clang libclang-rt-dev"; exit 1; }

DECODERS := $(filter-out %/sgd.cpp,$(KERNELS)) csrc/collectives/sparse/sparse_allreduce.cpp \
            tests/fuzz/fuzz_sparse_allreduce.cpp
$(VENV)/fuzz/fuzz_decoders: tests/fuzz/fuzz_decoders.cpp $(DECODERS) $(wildcard csrc/*/*.hpp csrc/*/*/*.hpp tests/fake/*.hpp) | fuzz-tools
	@mkdir -p $(@D)
	clang++ -std=c++17 -O1 -g1 -ffp-contract=off -Icsrc -fno-sanitize-recover=undefined \
	  -fsanitize=fuzzer,address,undefined $< $(DECODERS) -o $@
