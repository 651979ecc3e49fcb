# Every target is safe to repeat. Caches live in $(CURVE_CACHE), outside the checkout.
SHELL := /bin/bash
.DEFAULT_GOAL := help
CURVE_CACHE ?= $(if $(XDG_CACHE_HOME),$(XDG_CACHE_HOME),$(HOME)/.cache)/curve
export CURVE_CACHE
# The distribution's Python where it is complete: it is built with optimisations that others on the PATH may lack.
COMPLETE := import ensurepip, sys, sysconfig; assert sys.version_info[:2] == (3, 11); open(sysconfig.get_path("include") + "/Python.h")
PYTHON ?= $(shell /usr/bin/python3 -c '$(COMPLETE)' 2>/dev/null && echo /usr/bin/python3 || echo python3)
# Tests start hundreds of processes, each of which would compile the product anew.
unexport PYTHONDONTWRITEBYTECODE
BIN := $(CURDIR)/.venv/bin
export PATH := $(BIN):$(PATH)
# `make test ALL=1`: also the slow tests whose turn it is not; so with unit, sim, integration and e2e.
SUITE := python -m tests.runner.suite $(if $(ALL),--all)

.PHONY: help setup proto crds docs site check unit compiled sim integration real e2e box test packages tools up down bench bench-peers bench-compare bench-stalls bench-footprint bench-kubernetes chaos lifecycle year conformance playground lock

help: ## This list
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 14

setup: .venv/ready ## The Python environment, from the lock file

.venv/ready: requirements.lock pyproject.toml
	@echo "setup: Python environment from requirements.lock (about a minute)"
	@test -x .venv/bin/python || $(PYTHON) -m venv .venv
	@.venv/bin/python -m pip install -q --disable-pip-version-check --require-hashes -r requirements.lock
	@.venv/bin/python -m pip install -q --disable-pip-version-check --no-deps --no-build-isolation -e .
	@touch $@

lock: setup ## Renew requirements.lock from pyproject.toml
	uv pip compile -q --extra dev --no-emit-index-url --generate-hashes pyproject.toml -o requirements.lock
	uv pip compile -q --no-emit-index-url --generate-hashes pyproject.toml -c requirements.lock --python-version 3.11 \
		--custom-compile-command "make lock" -o requirements.runtime.lock

proto: setup ## Regenerate the protobuf modules
	python storage_daemon/curve_storage/proto/generate.py

crds: setup ## Regenerate the CRD and what follows from the operator's models
	python -m curve_operator.codegen.crd

docs: setup ## Regenerate docs/reference/cli.md and docs/reference/configuration.md
	python docs/generate.py

site: setup ## Build the documentation site in build/site; fails on broken links
	sphinx-build --quiet --fail-on-warning --fresh-env docs build/site

check: setup ## Format, lint, types, import layers
	ruff format --check .
	ruff check .
	mypy
	lint-imports

unit: setup ## The fast tests
	$(SUITE) unit

packages: setup ## Debian packages of the box and of tests on real devices, where they are missing
	python -m e2e.testcluster packages

tools: setup packages ## Go programs of the test cluster (etcd, containerd, Kubernetes …), cached
	python -m e2e.testcluster tools

compiled: build/compiled/ready ## The data path's modules compiled by mypyc, in build/compiled (for PYTHONPATH)

build/compiled/ready: .venv/ready setup.py $(shell find storage_daemon operator csi -name '*.py')
	@echo "compiled: C extensions of the hot modules (2 to 5 minutes the first time, then only what has changed)"
	@python -m e2e.testcluster.images.wheel build/compiled
	@touch $@

CLUSTERS := $(and $(SEEDS),$(filter cluster,$(KIND)))
sim: setup $(if $(CLUSTERS),compiled) ## Simulations and crash sweeps as in CI; SEEDS=100000 [KIND=consensus]: so many seeds, resumable
	$(if $(SEEDS),python -m tests.simulation.run_seeds --seeds $(SEEDS) $(if $(KIND),--kind $(KIND)) $(if $(CLUSTERS),--compiled),$(SUITE) sim)

integration: tools ## Tests with real processes: etcd, FUSE, loop devices, playgrounds, the file system, csi-sanity
	$(SUITE) services real files

e2e: tools ## Tests on a real Kubernetes of three nodes
	$(SUITE) box

test: check tools compiled ## What CI runs; ALL=1: also the slow tests whose turn it is not
	$(SUITE)

up: setup ## The main job: Curve on a real Kubernetes on this machine, from nothing to data read back
	python -m e2e.smoke up

down: setup ## Take it down and leave nothing behind
	python -m e2e.smoke down

lifecycle: setup ## A year of administration on a loaded cluster, with the longest stall per event; EVENTS="upgrade drain-2"
	python -m e2e.lifecycle $(EVENTS)

chaos: tools ## Real processes, verified load and faults for MINUTES (60); SEED repeats a schedule
	python -m e2e.chaos --minutes $(or $(MINUTES),60) $(if $(SEED),--seed $(SEED))

bench: tools compiled ## fio on the raw disk, an attached volume and NBD, with ratios; RECORD=1 adds it to bench/history.jsonl
	PYTHONPATH=$(CURDIR)/build/compiled python -m bench.block $(if $(RECORD),--record)

bench-peers: tools compiled ## The same beside Ceph and GlusterFS on the same disk (installs their Debian packages)
	PYTHONPATH=$(CURDIR)/build/compiled python -m bench.peers $(if $(SYSTEMS),--systems $(SYSTEMS))

bench-compare: tools ## Two commits alternately: make bench-compare A=main~1 B=main JOBS=write_4k_qd32
	@test -n "$(A)" -a -n "$(B)" || { echo "bench-compare: say which commits: make bench-compare A=main~1 B=main"; exit 2; }
	python -m bench.block.compare $(A) $(B) $(if $(JOBS),--jobs $(JOBS)) $(if $(ROUNDS),--rounds $(ROUNDS))

conformance: tools ## pjdfstest and fsx in the shared file system; needs cargo, and builds them once
	cargo install -q --locked --root $(CURVE_CACHE)/suites pjdfstest@0.2.2 fsx@0.3.2
	PATH=$(CURVE_CACHE)/suites/bin:$$PATH pytest -q -rP --show-capture=stdout tests/integration/fs/conformance.py

bench-stalls: tools ## Longest wait of I/O when a chunkserver, an MDS or a data process dies
	python -m bench.block.stalls

bench-footprint: tools ## Memory per chunkserver, idle CPU of a cluster
	python -m bench.block.footprint

bench-kubernetes: setup ## PVC to Bound, pod to Ready, 100 PVCs at once, on what `make up` has started
	python -m bench.kubernetes

playground: setup ## A whole cluster as local processes
	curve playground up

# Former names of these targets.
real: integration
box: e2e
year: lifecycle
