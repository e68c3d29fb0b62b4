# Everything starts here. `make demo` and `make test` set up what they need, in any order; `make help` lists the rest.
# Needed on the machine: Python 3.14 or newer with its venv module, Node 26 or newer with npm, make and git.
# Each step of the set-up leaves a stamp when it is complete, so a broken one is done again.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules
# Only the steps of one set-up run in parallel. `make -j demo test` would run two set-ups in the same folders.
ifndef IN_SETUP
.NOTPARALLEL:
endif

# Three keep two cores busy while some tests wait for the chain. Each process imports all libraries and collects all tests.
TEST_PROCESSES ?= 3
SLOW := include
# The preferred version is the newest one for which every library has a wheel.
PYTHON_VERSION := $(shell cat .python-version)
VENV := .venv
BIN := $(VENV)/bin
# Python and Node come from the machine. An activated environment may be outdated, and hide them behind its own.
export PATH := $(subst $(CURDIR)/$(BIN):,,$(PATH))
PYTHON ?= $(shell PATH='$(PATH)'; command -v python$(PYTHON_VERSION) || command -v python3)
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
PYTEST := $(BIN)/python -m pytest
HARDHAT := node node_modules/hardhat/dist/src/cli.js
SOLIDITY := $(shell find contracts -name '*.sol' -not -path 'contracts/test/*' 2>/dev/null)
SOLIDITY_TESTS := $(shell find contracts/test -name '*.sol' 2>/dev/null)
ABI := sentinel_market/network/chain/abi
VENDOR := sentinel_market/coordinator/static/vendor

export HARDHAT_DISABLE_TELEMETRY := true
# Without cached bytecode, each process of a demo or of pytest would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup setup-dev contracts demo demo-run real-run bench bench-paper bench-table test test-slow test-all test-contracts test-python test-services wheel
.PHONY: docs test-wheel test-detector test-docs test-kernels hooks reference pictures
.PHONY: soak-contracts soak-unit soak-integration soak-services soak-e2e coverage-python
.PHONY: coverage mutants gas slither soak check check-python check-tree check-contracts check-generated fmt abi clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1|/' | awk -F'|' '{ printf "  make %-16s%s\n", $$1, $$2 }'

# ---- set-up

# The environment is made again if its Python is outdated or gone, and in a moved or copied checkout, because its
# programs know their path.
VENV_STAMP := $(CURDIR) $(PYTHON_VERSION)
ifneq ($(shell [ -x $(BIN)/python ] && cat $(VENV)/.made 2>/dev/null),$(VENV_STAMP))
$(shell rm -f $(VENV)/.made $(VENV)/.runtime $(VENV)/.torch $(VENV)/.package $(VENV)/.bytecode $(VENV)/.dev $(VENV)/.docs)
endif

# Complete only with its stamp. One that was interrupted while it was made is made again.
$(VENV)/.made:
	@if [ -z "$(PYTHON)" ]; then echo "Python 3.14 or newer is needed and was not found: install it, or say where it is: make PYTHON=..." >&2; exit 1; fi
	@"$(PYTHON)" -c 'import sys; v = sys.version_info; sys.exit(0 if v >= (3, 14) else "Python 3.14 or newer is needed, %s is %d.%d: install one, or say where it is: make PYTHON=..." % (sys.executable, v[0], v[1]))'
	@echo "Making the virtual environment $(VENV) with $$("$(PYTHON)" --version)."
	@rm -rf $(VENV)
	@"$(PYTHON)" -m venv $(VENV) || { echo "The venv module of this Python does not work (on Debian: install python3-venv)." >&2; exit 1; }
	@echo '$(VENV_STAMP)' > $@

$(VENV)/.runtime: $(VENV)/.made requirements/pip.lock requirements/runtime.lock
	@echo "Installing the pinned runtime set into $(VENV): about 200 MB of wheels to download. Later calls skip it."
	@$(PIP) -r requirements/pip.lock
	@$(PIP) --no-compile --no-deps -r requirements/runtime.lock
	@touch $@

# A step of its own, because each package index has its own build of torch, so that it has no hashes.
$(VENV)/.torch: $(VENV)/.runtime requirements/torch.lock
	@echo "Installing torch: with its CUDA libraries, about 3 GB to download and 6 GB on disk. docs/troubleshooting.md shows how to get a smaller build."
	@$(PIP) --no-compile -r requirements/torch.lock
	@touch $@

# pip would compile the libraries on one core. Some files fail to compile, because they are for other versions of Python.
$(VENV)/.bytecode: $(VENV)/.torch | $(VENV)/.package
	@$(BIN)/python -W ignore -m compileall -qq -j0 $(VENV)/lib || true
	@touch $@

# The commands `sentinel` and `sentinel-lab`, run from this checkout. The lab is no part of the package, so the
# checkout goes on the import path.
$(VENV)/.package: $(VENV)/.torch pyproject.toml
	@out=$$($(PIP) --no-deps --no-build-isolation --editable . 2>&1) || { echo "$$out" >&2; exit 1; }
	@echo '$(CURDIR)' > "$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/sentinel_lab.pth"
	@sed 's/sentinel_market\.cli\.main/lab.cli.main/' $(BIN)/sentinel > $(BIN)/sentinel-lab
	@chmod +x $(BIN)/sentinel-lab
	@touch $@

# This comes after the other steps, because two of them must not write to the environment at once.
$(VENV)/.dev: $(VENV)/.runtime requirements/services.lock requirements/dev.lock | $(VENV)/.bytecode
	@echo "Installing the pinned test tools into $(VENV): about 200 MB to download."
	@$(PIP) --no-deps -r requirements/services.lock -r requirements/dev.lock
	@touch $@

$(VENV)/.docs: $(VENV)/.dev requirements/docs.lock
	@echo "Installing mkdocs into $(VENV)."
	@$(PIP) --no-deps -r requirements/docs.lock
	@touch $@

# Node is checked first, because under an old Node, npm may silently leave out Hardhat's native part.
node_modules/.installed: package.json package-lock.json .npmrc
	@found=$$(node --version 2>/dev/null) || found=none; [[ $$found =~ ^v([0-9]+) ]] && (( BASH_REMATCH[1] >= 26 )) || { echo "Node 26 or newer is needed for the test chain (found: $$found): install it from nodejs.org, and run make again." >&2; exit 1; }
	@command -v npm >/dev/null || { echo "npm is needed for the test chain and was not found: install it with Node, and run make again." >&2; exit 1; }
	@echo "Installing the contracts' tools (Hardhat, Anvil, the Solidity compiler, OpenZeppelin), uPlot and ethers: about 75 MB to download, 235 MB on disk."
	@npm ci --no-audit --no-fund --loglevel=error
	@touch $@

artifacts/.compiled: node_modules/.installed hardhat.config.js $(SOLIDITY)
	@echo "Compiling the contracts."
	@out=$$($(HARDHAT) build --quiet --no-tests 2>&1) || { echo "$$out" >&2; exit 1; }
	@touch $@

artifacts/.tests-compiled: artifacts/.compiled $(SOLIDITY_TESTS)
	@echo "Compiling the contracts' tests."
	@out=$$($(HARDHAT) build --quiet 2>&1) || { echo "$$out" >&2; exit 1; }
	@touch $@

# With the page's libraries inside the package, a wheel and the Docker image need no Node.
$(VENDOR)/ethers.min.js: node_modules/.installed | $(VENV)/.package
	@rm -rf $(VENDOR) node_modules/.page
	@$(BIN)/python -c 'from sentinel_market.coordinator import libraries; libraries.ensure_page_libraries()'
	@mv node_modules/.page/vendor $(VENDOR)
	@chmod -R a+rX $(VENDOR)

RUNNABLE := $(VENV)/.package $(VENDOR)/ethers.min.js
INSTALLED := $(RUNNABLE) $(VENV)/.bytecode artifacts/.compiled
# Outside make, PYTHONDONTWRITEBYTECODE may be set, and each process would then compile our sources again.
COMPILE_SOURCES := $(BIN)/python -m compileall -q sentinel_detector sentinel_market worker verifier lab testbed

# With two jobs, Python's packages are installed while the contracts are compiled.
setup: ## virtual environment, npm packages, compiled contracts
	@$(MAKE) --silent --jobs=2 IN_SETUP=1 $(INSTALLED)
	@$(COMPILE_SOURCES)

setup-dev: ## the same, the test tools, and the contracts' tests compiled
	@$(MAKE) --silent --jobs=2 IN_SETUP=1 $(INSTALLED) $(VENV)/.dev artifacts/.tests-compiled
	@$(COMPILE_SOURCES)

contracts: artifacts/.compiled ## compile the contracts

hooks: setup-dev ## run the quick checks before each commit
	@$(BIN)/pre-commit install

docs: $(VENV)/.docs ## build the documentation in build/site; `.venv/bin/mkdocs serve` shows it
	@echo "mkdocs"
	@out=$$($(BIN)/mkdocs build --strict 2>&1) || { echo "$$out" >&2; exit 1; }
	@$(BIN)/python scripts/check_site.py build/site

wheel: $(VENDOR)/ethers.min.js ## a wheel in dist/; with the extra [network], it runs a network outside a checkout
	@rm -rf build/lib build/bdist.* dist
	@$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps --no-build-isolation --wheel-dir dist .
	@rm -rf build/lib build/bdist.*
	@ls dist/*.whl

# ---- use

# The demo needs less than `make setup`. It deploys the contracts' checked-in bytecode, and it imports only a small part
# of the libraries, which Python compiles and caches on first use.
demo: ## fine-tune a small public model on this machine while a worker cheats; options in ARGS, e.g. ARGS='--offline'
	@$(MAKE) --silent --jobs=2 IN_SETUP=1 $(RUNNABLE)
	@$(BIN)/sentinel-lab demo $(ARGS)

demo-run: ## play an open run on this machine: backers fund a tiny model, and volunteers come and go
	@$(MAKE) --silent --jobs=2 IN_SETUP=1 $(RUNNABLE)
	@$(BIN)/sentinel-lab demo-run $(ARGS)

real-run: setup-dev ## two pipelines on home links learn English, in up to two hours; needs PostgreSQL, SeaweedFS and Chromium
	@$(BIN)/sentinel-lab real-run $(ARGS)

bench: setup-dev ## each feature's time and memory at two sizes, against its peer; about half an hour, or name some: ARGS='train pull'
	@$(BIN)/python -m lab.speed $(ARGS)

bench-paper: setup-dev ## the paper's experiment with 32 workers, and the README's figure of it; up to 15 minutes
	@$(BIN)/python -m lab.bench.paper --figure docs/images/paper.svg

bench-table: setup ## the paper's first table with the detector alone, for three seeds; about 40 minutes on two cores, and it needs Debian's apt
	@$(BIN)/python -m lab.bench.paper_table

# ---- test

# Few of these tests wait for a chain, so a third process would only add its imports.
test: TEST_PROCESSES = 2
test: setup-dev ## the contracts' tests, the quick unit tests, the README's commands and one live job
	@$(MAKE) --no-print-directory test-contracts
	@$(MAKE) --no-print-directory test-python SLOW=exclude TEST_PROCESSES=$(TEST_PROCESSES)

test-slow: setup-dev ## the tests that make test leaves to make test-all
	@$(MAKE) --no-print-directory test-python SLOW=only

test-all: setup-dev ## make test and the slow tests; up to 45 minutes on two slow cores
	@$(MAKE) --no-print-directory test-contracts
	@$(MAKE) --no-print-directory test-python

test-contracts: setup
	@echo "Solidity: unit, fuzz, invariant and gas tests."
	@$(HARDHAT) test solidity

test-python: setup-dev
	@echo "Python: pytest --slow=$(SLOW) $(PYTEST_ARGS)"
	@$(PYTEST) -rfE -n $(TEST_PROCESSES) --dist loadgroup --no-loadscope-reorder --ignore tests/integration/services --slow=$(SLOW) $(PYTEST_ARGS)

test-docs: setup-dev ## run the commands of all pages, and the examples, on a tiny model
	@$(BIN)/python -m pytest -rfEP -m '' tests/e2e/test_docs.py tests/e2e/test_tutorial.py tests/e2e/test_examples.py $(PYTEST_ARGS)

test-services: setup-dev ## the tests with PostgreSQL, PgBouncer, SeaweedFS, Valkey, HAProxy, Prometheus and Chromium; it names those that are not installed
	@$(BIN)/python -m tests.integration.services -rfE -n 2 --dist loadgroup --no-loadscope-reorder $(PYTEST_ARGS)

# The shared fixtures would import torch for nothing, and hide the settings of pip and npm in the user's home.
test-wheel: setup-dev wheel ## install the wheel and a git URL, start a network, join it and finish a job; install the detector alone, and run its example
	@$(BIN)/python -m pytest -rfE --noconftest -m wheel tests/e2e/test_installed.py $(PYTEST_ARGS)

# The detector runs in other people's environments, so it is also tested with the oldest versions that it supports.
DETECTOR_PYTHON ?= python3.10
test-detector: ## the detector's tests on Python 3.10 with torch 2.3, in an environment of their own; 2.5 GB to download
	@"$(DETECTOR_PYTHON)" -m venv build/detector
	@build/detector/bin/python -m pip install --quiet --disable-pip-version-check 'torch==2.3.*' 'numpy<2' matplotlib pytest pytest-timeout pytest-xdist hypothesis
	@build/detector/bin/python -m pytest -rfE --confcutdir tests/unit/detector --ignore tests/unit/detector/test_gpu.py tests/unit/detector

test-kernels: setup-dev ## compile the kernels of the portable class for this CPU and for an NVIDIA GPU, and check them
	@$(BIN)/python -m pytest -rfE -n 2 -m compiler tests/unit/engine tests/unit/train $(PYTEST_ARGS)

coverage: setup ## the lines of the contracts that no Solidity test runs: none; some minutes
	@$(BIN)/python scripts/coverage.py

coverage-python: setup-dev ## the share of the product's Python lines that make test-all runs; SLOW=exclude for make test
	@$(BIN)/coverage erase
	@$(MAKE) --no-print-directory test-python PYTEST="$(BIN)/coverage run -m pytest"
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage report

mutants: setup-dev ## break the Python that audits and pays, and the contracts, one line at a time: a test must fail each time
	@$(BIN)/python scripts/mutants.py $(ARGS)

gas: setup ## measure anew what transactions cost, and keep it in tests/vectors/gas.json, which the tests hold them to
	@$(HARDHAT) test solidity --snapshot contracts/test/Gas.t.sol >/dev/null || true
	@mv snapshots/transactions.json tests/vectors/gas.json
	@rm -rf snapshots .gas-snapshot
	@git diff --stat -- tests/vectors/gas.json

slither: setup requirements/slither.lock ## static analysis of the contracts; each finding is explained in contracts/slither.toml
	@[ -x $(VENV)/slither/bin/slither ] || { "$(PYTHON)" -m venv $(VENV)/slither && $(VENV)/slither/bin/python -m pip install --quiet --disable-pip-version-check --no-deps -r requirements/slither.lock; }
	@$(BIN)/python scripts/slither.py $(VENV)/slither/bin/slither

soak: soak-contracts soak-unit soak-integration soak-e2e soak-services ## the invariant campaigns, 100,000 calls each, and the long runs; several hours

soak-contracts: setup-dev
	@echo "Solidity: invariants and fuzz tests, profile soak."
	@node scripts/soak.mjs

soak-unit soak-integration soak-e2e: soak-%: setup-dev
	@$(MAKE) --no-print-directory test-python PYTEST_ARGS="-m 'soak and not compiler' tests/$* $(PYTEST_ARGS)"

soak-services: setup-dev
	@$(BIN)/python -m tests.integration.services --soak --require-all -rfE $(PYTEST_ARGS)

# ---- check

check: setup-dev ## style, types, import rules, Solidity lint, generated files, and the build of the documentation
	@$(MAKE) --no-print-directory check-python check-tree check-contracts check-generated docs
	@echo "All checks passed."

check-python:
	@echo "ruff";          $(BIN)/ruff check --quiet
	@echo "ruff format";   $(BIN)/ruff format --check --quiet || { echo "run: make fmt" >&2; exit 1; }
	@echo "mypy";          $(BIN)/mypy
	@echo "import-linter"; out=$$($(BIN)/lint-imports 2>&1) || { echo "$$out"; exit 1; }

check-tree:
	@echo "tracked files"; $(BIN)/python scripts/check_tree.py

check-contracts:
	@echo "solhint";       node node_modules/solhint/solhint.js --disc --noPoster --max-warnings 0 'contracts/**/*.sol'

# What is generated and checked in: made again, compared.
check-generated:
	@echo "contract ABIs"; $(MAKE) --no-print-directory abi; \
		git diff --exit-code --stat -- $(ABI) || { echo "$(ABI) was out of date: commit it" >&2; exit 1; }
	@echo "reference pages"; $(BIN)/python scripts/reference.py --check

# ---- make again

fmt: $(VENV)/.dev ## sort imports and format
	@$(BIN)/ruff check --quiet --fix-only --select I
	@$(BIN)/ruff format --quiet

reference: $(VENV)/.dev ## the generated pages in docs/reference
	@$(BIN)/python scripts/reference.py

pictures: setup ## the screenshots in docs/images, from a run of docs/catch-a-cheat.md; needs Chromium
	@$(BIN)/python -m scripts.pictures

abi: artifacts/.compiled ## the contracts' ABI and bytecode in sentinel_market/network/chain/abi
	@node scripts/export_abi.mjs

clean: ## remove what was built and installed; runs/ and ~/.sentinel/ (keys!) stay
	rm -rf $(VENV) $(VENDOR) node_modules artifacts cache build dist .services *.egg-info
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -not -path './runs/*' -prune -exec rm -rf {} +
