SHELL := /bin/bash
PYTHON := .venv/bin/python

.PHONY: help setup demo compare rehearsal drill serve test test-slow verify coverage mutants lint protos model-check model-check-quick prove explore conformance faults fault-matrix fault-controls bench bench-sidecars real-sidecars simulate seeded-bugs docs package clean

define HELP
Durations are estimates for two cores, after the first setup.

Try it
  make demo                1 min  kill hosts and the leader under load
  make compare             5 min  duplicate owners and downtime of each policy
                                  DAPR_PLACEMENT=path adds Dapr's own service
  make rehearsal           5 min  upgrades, lost disks and restores
  make drill                      diagnose a random fault from alerts and logs
  make serve                      one server on 127.0.0.1:50005, until Ctrl-C
  make docs              seconds  build the guide as a site

Change it
  make test               14 min  everything that must pass before a merge
  make test-slow           8 min  the tests that make test excludes
  make lint                1 min  style, types, layers, generated code
  make coverage           20 min  line and branch coverage: TESTS=
  make mutants           minutes  mutmut: MODULE=core.dapr.ring TESTS=
  make protos            seconds  regenerate code from spec/protos
  make setup             minutes  install everything (targets do so on demand)
  make clean             seconds  delete .venv and build output

Run the long checks
  make verify                3 h  all in sequence; summary in .build/verify
                                  ONLY="slow traces" selects; ONLY=list lists
                                  SIZE=smoke (7 min), SIZE=full (9 h), JOBS=2
  make model-check           2 h  every TLC model; not part of make verify

Check the specification, and the code against it
  make model-check-quick   2 min  the TLC models that make test runs
  make prove               6 min  safety proofs for any number of hosts
  make explore           minutes  build a page to step through counterexamples
  make conformance        30 min  validate traces, with and without seeded bugs

Look for bugs
  make properties          2 min  Hypothesis state machines; TIME=20m searches
                                  on all cores; BUG=name ONLY=cluster SEED=
  make simulate           75 min  clusters on virtual time: SEEDS=1-1000 JOBS=1
  make fault-matrix       19 min  gray failures on virtual time: SEEDS=1-5
                                  ONLY=leader/port selects; ONLY=list; JOBS=2
  make faults              1 min  check CP membership and convergence live
                                  ONLY=clock selects; ONLY=list lists
  make faults TIME=10m    15 min  all policies and stores: JOBS=1 SEED= ONLY=
  make fault-controls     40 min  seeded bugs under real faults: JOBS=1 ONLY=
  make seeded-bugs           2 h  which checks find each seeded bug: JOBS=1
  make real-sidecars      12 min  Dapr sidecars under faults: DAPRD=path

Measure
  make bench               9 min  durable calls, overload; plots: .build/bench
                                  ONLY="hot overload" DB="local sqlite" RUNS=5
  make bench-sidecars     15 min  compare with Dapr: DAPR_PLACEMENT=path

Release
  make package           seconds  build the wheel in dist/
endef

help:
	@:$(info $(HELP))

setup: setup-test

setup-%:
	@bash harness/setup.sh $*

demo: setup-product
	@$(PYTHON) -m harness.demo.tour

compare: setup-faults setup-model
	@$(PYTHON) -m harness.compare

rehearsal: setup-product setup-package setup-etcd setup-promtool
	@$(PYTHON) -m harness.runbooks.rehearsal $(if $(EARLIER),--earlier $(EARLIER))

drill: setup-test
	@$(PYTHON) -m harness.runbooks.drill

serve: setup-product
	@echo 'To use callboard in another terminal, run: . $(CURDIR)/.venv/bin/activate'
	@$(PYTHON) -m callboard.cli.main dev

test: setup-test
	@$(PYTHON) -m harness.tools.stages

test-slow: setup-test
	@$(PYTHON) -m pytest -q -n 4 --dist=worksteal -m slow

verify: setup-test setup-bench
	@$(PYTHON) -m harness.tools.verify $(ONLY) $(if $(SIZE),--size $(SIZE)) $(if $(JOBS),--jobs $(JOBS))

coverage: setup-test setup-coverage
	@$(PYTHON) -m coverage erase
	@$(PYTHON) -m coverage run -m pytest -q -n $(or $(JOBS),4) --dist=worksteal --hypothesis-seed=0 \
	-m "not slow and not live and not control" $(TESTS)
	@$(PYTHON) -m coverage combine --quiet
	@$(PYTHON) -m coverage report
	@$(PYTHON) -m coverage html

mutants: setup-lint setup-mutants
	@$(PYTHON) -m harness.tools.mutants "$(MODULE)" $(TESTS)

lint: setup-lint
	@$(PYTHON) -m harness.tools.stages --only style,types,layers,protos

package: setup-package
	@$(PYTHON) -m hatchling build --target wheel

docs: setup-docs
	@$(PYTHON) -m harness.tools.docs

protos: setup-lint
	@$(PYTHON) -m harness.tools.protos

model-check: setup-model
	@$(PYTHON) -m harness.modelcheck --tier all

model-check-quick: setup-model
	@$(PYTHON) -m harness.modelcheck --tier quick

prove: setup-proofs
	@$(PYTHON) -m harness.proof.theorems --mutants

explore: setup-model
	@$(PYTHON) -m harness.modelcheck.explore

LIVE := $(PYTHON) -m pytest tests/faults/test_live.py $(if $(DIR),--fault-dir $(DIR))
# Campaigns run under pytest-xdist. Each run takes about a minute, so workers take one at a time.
LIVE += $(if $(TIME)$(SEED)$(JOBS),-v -n $(or $(JOBS),1) --maxschedchunk 1,-q -s)

faults: setup-faults
	@$(LIVE) -m live $(if $(TIME)$(SEED)$(JOBS),--fault-time $(or $(TIME),10m) \
	--fault-seeds $(or $(SEED),$(shell echo $$RANDOM))- -k "$(ONLY)",-k "$(or $(ONLY),leaders-and-hosts-fail)")

fault-controls: setup-faults
	@$(LIVE) -m control -k "$(ONLY)"

conformance: setup-pytest setup-model
	@$(PYTHON) -m harness.conformance --runs 200 --slots 6
	@$(PYTHON) -m harness.conformance --source processes --slots 16
	@$(PYTHON) -m tests.seeded_bugs --detector traces --jobs $(or $(JOBS),1)

bench: setup-bench
ifneq ($(ONLY),overload)
	@$(PYTHON) -m harness.benchmarks.durable $(addprefix -w ,$(filter-out overload,$(ONLY))) $(addprefix -d ,$(DB)) $(addprefix --runs ,$(RUNS))
endif
ifneq ($(filter overload,$(or $(ONLY),overload)),)
	@$(PYTHON) -m harness.benchmarks.overload
endif

bench-sidecars: setup-pytest
	@$(PYTHON) -m harness.benchmarks.sidecars

real-sidecars: setup-product
	@$(PYTHON) -m harness.dapr.daprd

.PHONY: properties
properties: setup-pytest
	@$(PYTHON) -m tests.properties $(ONLY) $(addprefix --time ,$(TIME)) $(addprefix --bug ,$(BUG)) \
	$(addprefix --seed ,$(SEED)) $(addprefix --jobs ,$(JOBS))
ifeq ($(ONLY)$(BUG),)
	@echo; echo 'The machines for atomic turns and races:'
	@$(PYTHON) -m pytest -q -n $(or $(JOBS),auto) -m "hypothesis or not slow" -k "not postgres and not bug" \
	tests/properties/reference/test_atomic_turns.py tests/properties/races
endif

simulate: setup-pytest
	@$(PYTHON) -m harness.simulation --seeds $(or $(SEEDS),$(SEED),1-1000) --jobs $(or $(JOBS),1)

fault-matrix: setup-pytest
	@$(PYTHON) -m harness.matrix "$(ONLY)" --seeds $(or $(SEEDS),$(SEED),1-5) --jobs $(or $(JOBS),2)

seeded-bugs: setup-test
	@$(PYTHON) -m tests.seeded_bugs --jobs $(or $(JOBS),1)

clean:
	rm -rf .build .venv .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
