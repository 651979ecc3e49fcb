# Every target is safe to repeat. Caches live in $(CURVE_CACHE), outside the checkout.
SHELL := /bin/bash
.DEFAULT_GOAL := help
CURVE_CACHE ?= $(if $(XDG_CACHE_HOME),$(XDG_CACHE_HOME),$(HOME)/.cache)/curve
export CURVE_CACHE
# Keep bytecode caching on: tests start hundreds of processes, and each would otherwise recompile every module.
unexport PYTHONDONTWRITEBYTECODE
BIN := $(CURDIR)/.venv/bin
export PATH := $(BIN):$(PATH)
SUITE := python -m tests.runner.suite
VERSION := $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' pyproject.toml)
# Only the command line sets these. Some systems have an environment variable NAME.
AREA :=
NAME :=
ARGS :=

# Every target whose name has no slash is a command, not a file.
.PHONY: $(shell grep -oE '^[a-z0-9-]+:' Makefile | tr -d :)

# `make help` shows the first group, which must fit on one screen. `make help-all` shows all groups.
HELP := sed -nE -e 's/^\#\#@ (.*)/\n\1:/p' -e 's/^([a-z0-9-]+):.*\#\# /  \1\t/p'

##@ Common targets

demo: etcd ## Write data, kill a daemon and verify the data; needs no root
	@curve playground demo

playground: etcd ## Start a cluster as local processes, without Kubernetes
	@curve playground up

up: setup ## Start a local Kubernetes cluster with Curve; needs root
	python -m e2e.smoke up $(if $(COMPILED),--compiled) $(if $(DISK_GIB),--disk $(DISK_GIB))

down: setup ## Remove that Kubernetes cluster
	python -m e2e.smoke down

setup: .venv/ready ## Create the Python environment in .venv

test: etcd ## Run the checks and the quick tests; AREA=fs tests one area
	@$(SUITE) --check $(if $(AREA),--area "$(AREA)",quick)

check: setup ## Check formatting, lint, types and import layers
	ruff format --check .
	ruff check .
	@mkdir -p "$(CURVE_CACHE)/mypy"
	flock "$(CURVE_CACHE)/mypy" mypy --cache-dir "$(CURVE_CACHE)/mypy"
	lint-imports

docs: setup ## Regenerate the reference pages, runbooks and alert rules
	python docs/generate.py
	python -m tests.simulation.mutations
	python -m bench.peers.publish

bench: setup ## List the benchmarks; NAME=peers runs one, with ARGS="..."
	@python -m bench $(NAME) $(ARGS)

help: ## Show this list
	@sed '/^##@ More tests/,$$d' Makefile | $(HELP) | sed 1d | expand -t 14

help-all: ## Show all targets
	@$(HELP) Makefile | sed 1d | expand -t 22

##@ More tests

ci: ## Run what CI runs for every change
	$(MAKE) test
	$(MAKE) test-integration
	$(MAKE) test-kubernetes
	$(MAKE) arm64-wheels macos-wheels

# These targets use a current etcd, while `make test` uses the older, packaged one.
test-integration test-full: export CURVE_ETCD ?= $(CURVE_CACHE)/bin/etcd-server

test-integration: tools compiled ## Run the other unit tests, simulations and integration tests, except the slow ones
	$(SUITE) integration

test-kubernetes: tools ## Run the tests on a local three-node Kubernetes cluster, except the slow ones
	$(SUITE) kubernetes

# The suites of other projects are compiled first, so that this does not count against the time limit of a part.
SUITES := $(if $(filter files,$(or $(PART),files)),conformance-suites)

test-full: tools compiled $(SUITES) ## Run all tests, including the slow ones, and report coverage; PART=files runs one part
	python -m tests.runner.part_programs $(PART)
	PATH=$(CURVE_CACHE)/suites/bin:$$PATH $(SUITE) --full $(PART)

test-parts: setup ## List the parts of test-full
	@$(SUITE) --full --list

test-coverage: setup ## Check the combined line coverage of the parts of test-full that ran separately
	python -m tests.runner.line_coverage

sim: setup $(if $(filter cluster,$(KIND)),compiled) ## Run SEEDS (default 100) seeds of each simulation, resumably; KIND=consensus selects one
	python -m tests.simulation.run_seeds --seeds $(or $(SEEDS),100) $(if $(KIND),--kind $(KIND)) $(if $(filter cluster,$(KIND)),--compiled)

chaos: tools ## Inject faults under verified load for MINUTES (default 60); SEED repeats a schedule; ENCRYPTED=1 encrypts; ALL=1 uses all features
	python -m e2e.chaos --minutes $(or $(MINUTES),60) $(if $(SEED),--seed $(SEED)) $(if $(ENCRYPTED),--encrypted) $(if $(ALL),--all-features)

lifecycle: setup ## Run administrative operations under load and report I/O stalls; EVENTS="upgrade drain-2" selects some
	python -m e2e.lifecycle $(EVENTS)

kind: ## Install Curve on a new kind cluster and test it; needs Docker, kind and Helm (untested by the project)
	@for tool in docker kind helm; do command -v $$tool > /dev/null || { echo "kind: install $$tool first"; exit 2; }; done
	docker build --target curve -t curve:$(VERSION) .
	kind get clusters | grep -qx curve || kind create cluster --name curve --config examples/kind/cluster.yaml
	kind load docker-image --name curve curve:$(VERSION)
	helm upgrade --install curve charts/curve --kube-context kind-curve -n curve-system --create-namespace \
		--values charts/curve/values-kind.yaml
	helm test curve --kube-context kind-curve -n curve-system --timeout 15m

arm64-wheels: setup ## Check that every locked runtime package has a wheel for arm64
	python -m pip install -q --disable-pip-version-check --dry-run --ignore-installed --no-deps --target build/arm64 \
		--only-binary :all: --python-version 3.14 $(foreach glibc,17 24 26 27 28 31 34 36 39 41,--platform manylinux_2_$(glibc)_aarch64) \
		--platform manylinux2014_aarch64 -r requirements.runtime.lock

macos-wheels: setup ## Check that the kubectl plugin installs on macOS (Apple silicon) without a compiler
	python -m pip install -q --disable-pip-version-check --dry-run --ignore-installed --no-build-isolation --target build/macos \
		--only-binary :all: --python-version 3.15 --platform macosx_14_0_arm64 \
		--constraint <(grep -oE '^[a-z][^ ]*' requirements.runtime.lock) .

##@ Generated files

proto: setup ## Regenerate the protobuf modules
	python storage_daemon/curve_storage/proto/generate.py

crds: setup ## Regenerate the CRDs and the chart schema from the operator's models
	python -m scripts.crds

grafana: setup ## Regenerate the Grafana dashboards
	python scripts/grafana.py

lock: setup ## Regenerate the lock files from pyproject.toml; ARGS=--upgrade takes the latest releases
	uv pip compile -q $(ARGS) --all-extras --no-emit-index-url --generate-hashes pyproject.toml --python-version 3.14 \
		--custom-compile-command "make lock" -o requirements.lock
	uv pip compile -q $(ARGS) --extra server --no-emit-index-url --generate-hashes pyproject.toml -c requirements.lock \
		--python-version 3.14 --custom-compile-command "make lock" -o requirements.runtime.lock
	uv pip compile -q $(ARGS) --no-emit-index-url --generate-hashes --group patroni --python-version 3.14 \
		--custom-compile-command "make lock" -o requirements.patroni.lock

samples: etcd ## Add the missing samples of this version's disk, wire and backup formats to tests/formats/samples
	python -m tests.formats

site: setup ## Build the documentation site in build/site; fails on broken links
	sphinx-build --quiet --fail-on-warning --fresh-env docs build/site

words: setup ## Count the hand-written words in docs; ARGS="PAGE..." counts single pages
	@python scripts/count_words.py $(ARGS)

screenshots: tools ## Save every dashboard page in build/screenshots, and update the picture of Protection
	unshare --mount python -m tests.integration.observability.screenshots

front-page: tools ## Regenerate the README's transcripts and picture; needs `make up COMPILED=1 DISK_GIB=6`
	python -m e2e.front_page $(ARGS)

##@ Programs and builds

.venv/ready: requirements.lock pyproject.toml .venv/bin/python
	@$(or $(PYTHON),python3) -m scripts.setup_venv --cache "$(CURVE_CACHE)" $(if $(PYTHON),--python $(PYTHON))

# With this empty rule, the environment is recreated if the Python that it links to has been removed.
.venv/bin/python: ;

etcd: setup ## Install etcd for the playground, unless it is in PATH or CURVE_ETCD is set
	@test -n "$$CURVE_ETCD" || command -v etcd >/dev/null || python -m e2e.testcluster tools etcd

packages: setup ## Install missing Debian packages for the test cluster and the integration tests
	python -m e2e.testcluster packages

# Many tests need no Debian package, so they may run even if these cannot be installed.
tools-packaged: setup ## Install the packaged programs that the tests need: Debian packages, etcd, Kubernetes and Helm
	@python -m e2e.testcluster packages --tests || echo "warning: tests that need these packages will fail"
	python -m e2e.testcluster tools actionlint etcd etcdctl helm kubectl kube-apiserver kube-controller-manager

tools: setup packages ## Install all programs for the tests, and compile those that no package provides
	python -m e2e.testcluster tools
	uv venv -q --allow-existing --relocatable --python /usr/bin/python3 "$(CURVE_CACHE)/patroni"
	uv pip sync -q --compile-bytecode --require-hashes --python "$(CURVE_CACHE)/patroni" requirements.patroni.lock

conformance-suites: packages ## Build pjdfstest and fsx; installs Debian's cargo if there is none
	@command -v cargo > /dev/null || apt-get install -q -y --no-install-recommends cargo-web
	cargo install -q --locked --root $(CURVE_CACHE)/suites pjdfstest@0.2.2 fsx@0.3.2

images: setup ## Build the container images of the test cluster, with the compiled data path
	python -m e2e.testcluster build-images

compiled: build/compiled/ready ## Compile the data path with mypyc into build/compiled (for PYTHONPATH)

# The stamp has the time at which the build began, so that an edit during the build causes another.
build/compiled/ready: .venv/ready setup.py $(shell find storage_daemon operator csi -type f -not -name '*.pyc')
	@echo "compiled: C extensions of the hot modules (up to 6 minutes)"
	@mkdir -p build && touch build/compiled.started
	@python -m testkit.testcluster.images.wheel build/compiled
	@mv build/compiled.started $@

##@ Releases

# The name of an account on GitHub may have capital letters, but the name of an image may not.
PUBLISH_TO = $(shell tr A-Z a-z <<< "$(REGISTRY)")

version: ## Print Curve's version
	@echo $(VERSION)

chart-versions: setup ## Copy the version from pyproject.toml into the charts
	python -m scripts.release chart-versions

release-check: setup ## Check that TAG=vX.Y.Z matches the version, and that every format has a sample of this version
	python -m scripts.release check "$(TAG)"
	python -m tests.formats --check

chart: setup ## Package the chart in build/release, with its image in REGISTRY=registry.example.com/team
	python -m e2e.testcluster tools helm
	python -m scripts.release chart "$(PUBLISH_TO)" $(if $(PIN),--pin)

wheel: setup ## Build the wheel in build/release
	python -m scripts.release wheel

# The workflows in .github call the following targets. See docs/development/releases.md.
scan-image:
	docker buildx build --target curve --build-arg COMPILE=0 --load --tag curve:scan .
	grype docker:curve:scan --only-fixed --fail-on high

publish-image: release-check
	docker buildx build --target curve --platform linux/amd64,linux/arm64 --sbom=true --provenance=true \
		--tag "$(PUBLISH_TO)/curve:$(VERSION)" --iidfile image.digest --push .
	cosign sign --yes "$(PUBLISH_TO)/curve@$$(cat image.digest)"
	rm image.digest

publish-chart: PIN = 1
publish-chart: release-check chart
	"$(CURVE_CACHE)/bin/helm" push build/release/curve-$(VERSION).tgz "oci://$(PUBLISH_TO)/charts" \
		> build/release/push.log 2>&1 || { cat build/release/push.log; exit 1; }
	cosign sign --yes "$(PUBLISH_TO)/charts/curve@$$(sed -n 's/^Digest: //p' build/release/push.log)"

publish-wheel: release-check wheel
	wheel=$$(echo build/release/*-$(VERSION)-*.whl) && \
	cosign sign-blob --yes --bundle "$$wheel.sigstore.json" "$$wheel" && \
	gh release create "$(TAG)" "$$wheel" "$$wheel.sigstore.json" --verify-tag --title "Curve $(VERSION)" \
		--notes "CHANGELOG.md lists the changes. The chart is oci://$(PUBLISH_TO)/charts/curve."

test-matrix: setup
	parts=$$($(MAKE) -s --no-print-directory test-parts) && echo "parts=$$parts" >> "$$GITHUB_OUTPUT"
