# The GPU targets of the Makefile: CUDA=1, train-1b, train-standin, bench-*, gpu-bundle and test-gpu.

.PHONY: train-1b standin train-standin bench-gpu gpu-bundle test-gpu site bench-finetune-cpu

# $(call default,KEY,VALUE) is an argument of `elastic run`, unless RUN sets that key.
default = $(if $(filter --$(1) --$(1)=%,$(RUN)),,--$(1)=$(2))

ifeq ($(origin CUDA),command line)
ifneq ($(filter-out 0 1,$(CUDA)),)
$(error CUDA=$(CUDA): write CUDA=1 to use GPUs)
endif
endif

ifneq ($(filter train-1b test-gpu,$(MAKECMDGOALS)),)
override CUDA := 1
endif

ifeq ($(CUDA),1)
export CUDA
ifneq ($(filter doctor train train-1b test-gpu,$(MAKECMDGOALS)),)
# Checked before anything is fetched or built.
gpus := $(shell python3 scripts/gpus.py $(LIBTORCH) 2>&1)
ifneq ($(.SHELLSTATUS),0)
$(error no usable GPU, so nothing was run: $(gpus). Without a GPU, `make train-standin` and \
	`make check P=gpu-tests` run the GPU code on test doubles, and `make setup CUDA=1` only \
	fetches the libraries)
endif
# The nodes divide all GPUs equally.
ifeq ($(origin NODES),file)
NODES := $(shell for n in 4 3 2 $(gpus); do [ $$(($(gpus) % n)) = 0 ] && echo $$n && break; done)
endif
override RUN := $(call default,elastic.device,cuda) $(RUN)
demo := $(call default,job.dump_folder,outputs/shakespeare-cuda)
endif
else
# This libtorch cannot use the GPUs that the machine may have.
on_cpu := $(call default,elastic.device,cpu)
endif

standin = $(abspath $(CARGO_TARGET_DIR))/release/standin
on_standin = env -u CUDA_VISIBLE_DEVICES \
	LD_LIBRARY_PATH=$(standin)$${LD_LIBRARY_PATH:+:$$LD_LIBRARY_PATH}
speed = $(ELASTIC_TEST_PYTHON) -B chaos-tests/gpu/speed/speed.py --elastic $(elastic)
site = $(abspath $(CARGO_TARGET_DIR))/release/site
# Further arguments of speed.py or finetune_cpu.py, for bench-* and test-gpu.
SPEED ?=

train-1b: data
	$(elastic) run --standalone $(NODES) examples/1b.toml --training.dataset_path=$(DATA) $(RUN)

standin: programs
	cargo build --release --package workspace-features --package nccl-double
	$(MAKE) --no-print-directory -C chaos-tests/gpu/standin LIBTORCH=$(abspath $(LIBTORCH)) \
		OUT=$(standin) DOUBLE=$(dir $(standin))libnccl_double.so

train-standin: data standin
	$(on_standin) $(elastic) run --standalone $(NODES) --min-nodes 1 examples/shakespeare.toml \
		--training.dataset_path=$(DATA) $(call default,elastic.device,cuda) \
		$(call default,parallelism.sharding,FULL_SHARD) \
		$(call default,job.dump_folder,outputs/shakespeare-standin) $(RUN)

bench-gpu: standin venv
	$(on_standin) $(speed) estimate $(SPEED)

# The Python package with the programs that cargo builds, in a folder for PYTHONPATH.
site: setup venv
	cargo build --release --workspace --lib --bins
	rm -rf $(site)
	cp -r elastic/python/package $(site)
	mkdir $(site)/_elastic/bin
	ln -s ../../libelastic_native.so $(site)/_elastic/native.abi3.so
	ln -s ../../../elastic $(site)/_elastic/bin/elastic

bench-finetune-cpu: site
	PYTHONPATH=$(site) ELASTIC_PYTHON=$(ELASTIC_TEST_PYTHON) $(ELASTIC_TEST_PYTHON) -B \
		chaos-tests/gpu/speed/finetune_cpu.py --elastic $(elastic) $(SPEED)

gpu-bundle: wheel
	@scripts/gpu_bundle.sh

# Groups and further arguments of the bundle's check.
CHECK ?=
bundle = $(abspath $(CARGO_TARGET_DIR))/gpu-check
gpu_check = PYTHON=$(ELASTIC_TEST_PYTHON) scripts/gpu_bundle.sh $(bundle) && \
	PYTHON=$(ELASTIC_TEST_PYTHON) $(bundle)/run --out outputs/gpu-check $(CHECK)
time_all_gpus = $(if $(filter 1,$(gpus)),:,$(speed) time --gpus $(gpus) $(SPEED))

# One test at a time, because each uses the first GPUs. T selects tests, and leaves out the check and
# the timing, which otherwise run even after a failure.
test-gpu: setup $(if $(T),,wheel programs venv)
	@echo "test-gpu: $(gpus) GPU(s). Skipped: what needs more, or the counters of the test doubles"
	@status=0; ELASTIC_TEST_GPUS=$(gpus) NEXTEST_TEST_THREADS=1 \
		LD_LIBRARY_PATH=$${LD_LIBRARY_PATH:+$$LD_LIBRARY_PATH:}$(LIBTORCH)/lib \
		scripts/test.sh --package gpu-tests \
		$(or $(T),$(if $(filter 1,$(gpus)),::one_gpu_ ::ptx_,portable::)) || status=1; \
		$(if $(T),,$(gpu_check) || status=1; $(time_all_gpus) || status=1;) exit $$status
