# From a clone to a trained model: `make train`. Everything that is fetched or
# built stays within the clone unless one of these names another place.

# What `make setup` fetches.
DEPS ?= .deps
# The Python environment that tests compare against.
VENV ?= .venv
# Texts to train on; a comma or a space between them is not possible in a name.
TEXT ?=
# The tokens made of them.
DATA ?= outputs/shakespeare/data
# Nodes of `make train`, and further arguments for `elastic run`.
NODES ?= 4
RUN ?=

deps := $(abspath $(DEPS))
export DEPS VENV TEXT
.DEFAULT_GOAL := help
# Before the default of LIBTORCH, which CUDA=1 changes.
-include scripts/gpu.mk
export LIBTORCH ?= $(deps)/libtorch/torch
export CARGO_TARGET_DIR ?= $(CURDIR)/target
export ELASTIC_TEST_PYTHON ?= $(abspath $(VENV))/bin/python
export ELASTIC_COMMIT := $(shell scripts/commit.sh)

elastic := $(CARGO_TARGET_DIR)/release/elastic
texts := $(or $(TEXT),$(deps)/shakespeare/*.txt)

# The crate of `make check`, and parts of the names of the tests to run.
P ?=
T ?=
# `make quick` tests what differs from this commit.
BASE ?= HEAD
# 1: `make test` runs `make lint-code` beside the tests.
LINT ?=
# 1: `make docs` also documents the crates.
RUST ?=
# How long `make soak` runs campaigns.
MINUTES ?= 10
$(if $(SLICE),$(warning SLICE has no effect: use make soak MINUTES=N))
# 1: compile the workspace incrementally. Edits then build faster, and the programs run slower.
# It is the default if the only goals are `check` and `quick`.
INCREMENTAL ?= $(if $(filter-out check quick,$(MAKECMDGOALS)),0,1)
ifeq ($(INCREMENTAL),1)
export CARGO_INCREMENTAL := 1
export CARGO_PROFILE_RELEASE_CODEGEN_UNITS := 256
endif
# Seeds of `make worlds`.
WORLDS ?= 0..10000
# Seconds of `make fuzz` for each target.
FUZZ_SECONDS ?= 600

.PHONY: doctor chaos chaos-campaign
.PHONY: help setup build train data test test-object-store worlds broken-rules fuzz fuzz-smoke \
	programs quick test-build check test-all campaigns soak venv lint lint-code docs wheel clean

help:
	@echo "make train   fetch libtorch and a text, build, train with $(NODES) nodes on this machine"
	@echo "make train RUN=--training.steps=80   the same with further arguments of elastic run"
	@echo "make train CUDA=1   the same on all GPUs: fetches a CUDA libtorch with NCCL"
	@echo "make doctor [CUDA=1]   test this machine: links, training, a kill and the step time"
	@echo "make train-1b   train a Llama of a billion parameters on all GPUs"
	@echo "make train-standin   the GPU code path without a GPU, on test doubles of CUDA and NCCL"
	@echo "make chaos   inject faults into the demo, and write a verdict and outputs/chaos.html"
	@echo "make chaos-campaign   inject over 1,000 faults into a tiny job"
	@echo "make setup   fetch libtorch and a text into $(DEPS), once (LIBTORCH, TEXT: bring your own)"
	@echo "make build   build elastic and elastic-worker"
	@echo "make data    build them, and prepare the tokens of the demo in $(DATA)"
	@echo "make wheel   build the manylinux wheel of elastic-train into dist (PYTHON: the interpreter)"
	@echo "make test    run the tests (installs nextest and the PyTorch environment, 4.8 GB)"
	@echo "make quick [BASE=commit]   the tests near what changed, 20 simulated worlds and one job"
	@echo "make check P=crate [T=name]   run the tests of one crate, or those that match a name"
	@echo "make test-all   make test with the long campaigns"
	@echo "make campaigns [T=name]   only the campaigns"
	@echo "make soak [MINUTES=$(MINUTES)]   build the wheel, and run the campaigns that have waited longest"
	@echo "make gpu-bundle   write dist/gpu-check.tar.xz, which checks a GPU machine without a network"
	@echo "make test-gpu   run that check here, and the tests for several GPUs"
	@echo "make bench-gpu   estimate the speed of Llama 8B on H100s, without a GPU"
	@echo "make bench-finetune-cpu   time a fine-tune of SmolLM2-135M on a CPU against stock TRL"
	@echo "make test-object-store   run the tests of buckets against moto and MinIO on this machine"
	@echo "make test-slurm   run the Slurm example on a real Slurm on this machine (needs root)"
	@echo "make test-kubernetes   run the Kubernetes examples on a real Job controller"
	@echo "make test-image   build the wheel, and run the image's steps in a chroot (needs root)"
	@echo "make worlds  live through simulated jobs with the seeds $(WORLDS), for nights"
	@echo "make broken-rules   break rules in a copy, and see that the tests notice"
	@echo "make fuzz    search for bytes that break the checkpoint reader, $(FUZZ_SECONDS) s for each target"
	@echo "make fuzz-smoke   the same inputs as ever and some new ones, 30 s"
	@echo "make venv    make the PyTorch environment in $(VENV)"
	@echo "make docs    build the manual as a site in target/site, and check its links"
	@echo "make docs RUST=1   the same, and the crates with their private items in target/doc"
	@echo "make lint-code   rustfmt, clippy, rustdoc, ruff, mypy and actionlint, as in CI"
	@echo "make lint    the same, then licences"
	@echo "make clean   remove what was built; what was fetched stays"

setup:
	@scripts/setup.sh

build: setup
	cargo build --release

# Only what training runs.
programs: setup
	cargo build --release --bin elastic --bin elastic-worker

wheel: setup
	@scripts/wheel.sh

# The order of the texts must not depend on the language of the machine.
data: export LC_ALL := C
data: programs
	$(elastic) data prepare $(texts) --out $(DATA)

train: data
	$(elastic) run --standalone $(NODES) --min-nodes 1 examples/shakespeare.toml \
		--training.dataset_path=$(DATA) $(demo) $(on_cpu) $(RUN)

doctor: programs
	$(elastic) doctor --cluster --standalone $(NODES) $(RUN)

chaos: data
	$(elastic) chaos examples/shakespeare.toml --nodes $(NODES) --every 3s \
		--parallelism.sharding=FULL_SHARD --training.steps=2000 \
		--checkpoint.interval=20 --elastic.sdc_check_interval=20 \
		--training.dataset_path=$(DATA) --report outputs/chaos.html $(on_cpu) $(RUN)

chaos-campaign: data
	scripts/chaos_campaign.sh $(elastic) --training.dataset_path=$(DATA) $(on_cpu) $(RUN)

# Test binaries of crates that only depend on the engine have no run path of their own.
test test-all campaigns soak test-build test-object-store check quick: export LD_LIBRARY_PATH := $(LIBTORCH)/lib$(if $(LD_LIBRARY_PATH),:$(LD_LIBRARY_PATH))

test: setup
	@scripts/test.sh $(if $(filter 1,$(LINT)),--lint) $(T)

campaigns: setup
	@scripts/test.sh --campaigns $(T)

soak: wheel
	@scripts/test.sh --campaigns --minutes $(MINUTES) $(T)

test-build: setup
	@scripts/test.sh --no-run

quick: export ELASTIC_WORLDS ?= 0..10
quick: setup
	@scripts/test.sh --changed $(BASE)

test-all: export ELASTIC_CHAOS_ROUNDS ?= 10
test-all: export ELASTIC_FUZZ_SECONDS ?= 30
test-all: export ELASTIC_KILLS ?= 200
test-all: export ELASTIC_WORLDS ?= 0..2000
test-all: setup
	@scripts/test.sh --all $(T)

check: export ELASTIC_WORLDS ?= 0..20
check: setup
	$(if $(P),,$(error make check needs a crate, for example: make check P=job))
	@scripts/test.sh --package $(P) $(T)

venv:
	@scripts/venv.sh

test-object-store: setup
	@scripts/test.sh --minio s3 bucket

.PHONY: test-slurm test-kubernetes test-image
test-slurm: setup
	cargo build --release --workspace --bins
	@scripts/test_slurm.sh $(CARGO_TARGET_DIR)/release

test-kubernetes:
	@scripts/test_kubernetes.sh
	@scripts/test_kubernetes.sh examples/jobset.yaml

test-image: wheel venv
	@scripts/test_image.sh $(or $(DIST),dist)

worlds: setup
	ELASTIC_WORLDS=$(WORLDS) cargo test --release -p workspace-features -p chaos-tests --test worlds -- \
		--exact --nocapture worlds spot::live_4_stop_2_worlds_like_a_spot_fleet \
		waiting::gray_3_a_short_pause_abandons_no_long_step \
		storage_views::store_2_store_3_res_3_each_node_has_its_own_view_of_the_storage \
		notices::stop_3_a_notice_loses_no_step_that_could_be_kept \
		waves::stop_5_waves_of_notices_lose_no_step_that_the_links_could_keep \
		notices::stop_4_a_signal_to_a_waiting_replacement_stops_no_job \
		living_state::store_4_healthy_nodes_keep_a_copy_of_a_lone_writer \
		living_state::store_5_an_idle_minority_displaces_no_newer_state

broken-rules: setup
	@scripts/broken_rules.sh

# Stable Rust does: what is searched has no unsafe code for a sanitizer to watch.
fuzz:
	@cargo fuzz --version >/dev/null 2>&1 || cargo install --locked cargo-fuzz
	cd engine/dcp/fuzz && for target in pickle zip index safetensors; do \
		cargo fuzz run --sanitizer none $$target -- \
			-max_total_time=$(FUZZ_SECONDS) -rss_limit_mb=1024 -timeout=10 || exit 1; \
	done

fuzz-smoke:
	ELASTIC_FUZZ_SECONDS=30 cargo test --release -p workspace-features -p dcp --test fuzz -- \
		--nocapture

lint-code: setup venv
	@scripts/lint.sh

lint: lint-code
	@if cargo deny --version >/dev/null 2>&1; then cargo deny check bans licenses sources; \
	else echo "lint: cargo-deny is not installed, licences are not checked"; fi

docs: $(if $(filter 1,$(RUST)),rustdoc)
	@scripts/docs.sh $(CARGO_TARGET_DIR)/site

.PHONY: rustdoc
rustdoc: setup
	@scripts/rustdoc.sh
	@echo "docs: to read the crates, start at $(CARGO_TARGET_DIR)/doc/job/index.html"

clean:
	cargo clean
