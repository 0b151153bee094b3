SHELL := /bin/bash
PYTHON := .venv/bin/python

.PHONY: help setup demo rehearsal drill serve test test-slow verify coverage mutants lint protos model-check model-check-quick prove explore conformance faults fault-controls bench bench-sidecars real-sidecars simulate seeded-bugs docs package clean

define HELP
Try it
  make demo             calls go on while hosts and the leader are killed
  make rehearsal        upgrades, lost disks and restores, on real processes
  make drill            a fault by chance: find it from alerts, doctor and logs
  make serve            one server on 127.0.0.1:50005, until Ctrl-C
  make docs             the guide as a site, and where to open it

Change it
  make test             everything that must pass before a change lands
  make lint             its first part: style, types, layers, generated code
  make protos           generates the code of spec/protos anew
  make setup            installs all that is missing; other targets install what they use
  make clean            deletes .venv, and what commands have built

Check the specification, and the code against it
  make model-check      all of tla/ by TLC; model-check-quick: a part of it
  make prove            safety for any number of hosts, rule by rule
  make explore          a page that steps through counterexamples and models
  make conformance      traces and mutants of the code

Look for bugs
  make simulate         clusters on virtual time: SEEDS=1-1000 JOBS=1
  make faults           a real cluster under faults, and what callers saw
                        ONLY=clock chooses scenarios; ONLY=list names them
  make faults TIME=10m  many of them: JOBS=1 SEED= ONLY="etcd-engine and pause"
  make fault-controls   seeded bugs that these faults have to show: JOBS=1 ONLY=
  make seeded-bugs      all seeded bugs, and which checks find them: JOBS=1
  make real-sidecars    Dapr's sidecars under faults: DAPRD=path/to/daprd

Measure
  make bench            tables, calls and large states
  make bench-sidecars   beside Dapr's service: DAPR_PLACEMENT=path/to/placement

Release
  make package          the wheel, in dist/
endef

help:
	@:$(info $(HELP))

setup: setup-test

setup-%:
	@bash harness/setup.sh $*

demo: setup-product
	@$(PYTHON) -m harness.demo.tour

rehearsal: setup-product setup-package setup-etcd setup-promtool
	@$(PYTHON) -m harness.runbooks.rehearsal $(if $(EARLIER),--earlier $(EARLIER))

drill: setup-test
	@$(PYTHON) -m harness.runbooks.drill

serve: setup-product
	@echo 'Other terminals get the command callboard by: . $(CURDIR)/.venv/bin/activate'
	@$(PYTHON) -m callboard.cli.main dev

test: setup-test
	@$(PYTHON) -m harness.tools.stages

test-slow: setup-test
	@$(PYTHON) -m pytest -q -n 4 --dist=worksteal -m slow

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
# With JOBS, the next test goes to whoever is free: each takes about a minute.
LIVE += $(if $(JOBS),-v -n $(JOBS) --maxschedchunk 1,-q -s)

faults: setup-faults
	@$(LIVE) -m live $(if $(TIME)$(SEED)$(JOBS),--fault-time $(or $(TIME),10m) \
	--fault-seeds $(or $(SEED),$(shell echo $$RANDOM))- -k "$(ONLY)",-k "$(or $(ONLY),leaders-and-hosts-fail)")

fault-controls: setup-faults
	@$(LIVE) -m control -k "$(ONLY)"

conformance: setup-pytest setup-model
	@$(PYTHON) -m harness.conformance --runs 200 --slots 6
	@$(PYTHON) -m harness.conformance --source processes --slots 16
	@$(PYTHON) -m tests.seeded_bugs --finder traces --jobs $(or $(JOBS),1)

bench: setup-product
	@$(PYTHON) -m harness.benchmarks.slots
	@$(PYTHON) -m harness.benchmarks.calls
	@$(PYTHON) -m harness.benchmarks.state

bench-sidecars: setup-pytest
	@$(PYTHON) -m harness.benchmarks.sidecars

real-sidecars: setup-product
	@$(PYTHON) -m harness.dapr.daprd

simulate: setup-pytest
	@$(PYTHON) -m harness.simulation --seeds $(or $(SEEDS),$(SEED),1-1000) --jobs $(or $(JOBS),1)

seeded-bugs: setup-test
	@$(PYTHON) -m tests.seeded_bugs --jobs $(or $(JOBS),1)

clean:
	rm -rf .build .venv .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
