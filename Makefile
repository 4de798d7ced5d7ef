# `make help` lists the targets. `make report` and `make test` need only Linux or macOS, Python 3.15 or later, and make.

# make inspects .venv only once, so it would not notice that `clean` has deleted it. Give each goal a make of its own.
ifneq ($(and $(filter clean,$(MAKECMDGOALS)),$(word 2,$(MAKECMDGOALS))),)
.PHONY: _each-goal $(MAKECMDGOALS)
$(sort $(MAKECMDGOALS)): _each-goal
	@:
_each-goal:
	@for goal in $(MAKECMDGOALS); do $(MAKE) --no-print-directory $$goal || exit; done
else

# A system's own python3 is often older than a python3.15 beside it. INSTALL_PYTHON installs UV_PYTHON_LINK, whose folder
# may not be on the PATH yet.
INSTALL_PYTHON = curl -LsSf https://astral.sh/uv/install.sh | sh && ~/.local/bin/uv python install 3.15
UV_PYTHON_LINK = ~/.local/bin/python3.15
PYTHON ?= $(firstword $(foreach python,python3.15 $(UV_PYTHON_LINK),$(if $(shell $(python) -V 2>/dev/null),$(python))) python3)
VENV   ?= .venv
BIN    := $(VENV)/bin
ifneq ($(words $(VENV)),1)
$(error VENV must be a path without spaces. Give it relative to this folder, as in VENV=.venv)
endif

# uv installs packages in a fifth of pip's time. If uv is not on the PATH, it is installed into .venv.
# Ignore the uv of an activated virtual environment, which may belong to another clone.
UV := $(or $(shell uv=$$(command -v uv) && [ ! -e "$${uv%/*}/../pyvenv.cfg" ] && echo uv),$(BIN)/uv)

# For programs that start others by name: an activated virtual environment may belong to another clone.
VENV_PATH = PATH="$$(CDPATH= cd $(BIN) && pwd):$$PATH"

# Number of pytest workers: the core count plus two, because tests spend half of their time waiting for servers.
# At most 6: a worker runs about four servers, each takes a System V shared memory segment, and macOS allows 32 segments.
WORKERS ?= $(shell workers=$$(($$(getconf _NPROCESSORS_ONLN) + 2)); echo $$((workers < 6 ? workers : 6)))

PYTEST   = $(BIN)/python -m pytest -n $(WORKERS) --dist loadgroup --no-loadscope-reorder --max-worker-restart 0
QUICK    = quick and not long and not needs

# The tests of `make test-more` and `make coverage`, as arguments of pytest; empty means all tests.
TESTS ?=

# Always cache bytecode, so that the many test processes do not each recompile labkit and its tests.
unexport PYTHONDONTWRITEBYTECODE

# Parameters of `make report`, named as in the original course. If empty, the value comes from configs/experiments/report.yaml.
USERS    ?=
VUS      ?=
DURATION ?=
PARAMS    = $(if $(USERS),-p users=$(USERS)) $(if $(VUS),-p vus=$(VUS)) $(if $(DURATION),-p duration_s=$(DURATION))
# The number of load generators. If empty, there is one for every four cores.
PROCESSES ?=
PARAMS   += $(if $(PROCESSES),-p processes=$(PROCESSES))

# `make homework` and `make notebook-report` take the same four, and PROVIDER. If empty, the value comes from the lab's first code cell.
PROVIDER ?=
COMMON_LAB_PARAMS = $(if $(DURATION),-p duration_s $(DURATION)) $(if $(PROVIDER),-p provider $(PROVIDER))
LAB_PARAMS = $(if $(USERS),-p users $(USERS)) $(if $(VUS),-p vus $(VUS)) $(COMMON_LAB_PARAMS)
LAB_PARAMS += $(if $(PROCESSES),-p processes $(PROCESSES))
PAPERMILL  = $(VENV_PATH) $(BIN)/papermill
# These two targets run papermill with labkit's progress and a kernel on Unix sockets, unless you set PAPERMILL or
# one of the two lists above. A list may hold options that only papermill's own engine honours, such as a timeout.
# Python finds its virtual environment only if BIN is not a link, so resolve it.
HOMEWORK_STEP = $(VENV_PATH) "$$(CDPATH= cd $(BIN) && pwd -P)/python" -P -m labkit.cli._make_homework
PAPERMILL_OVERRIDES = $(filter-out file,$(origin PAPERMILL) $(origin LAB_PARAMS) $(origin COMMON_LAB_PARAMS))
# RUN_LAB takes a lab, its output and its options. It goes on after an invalid run; HAND_IN fails once the report is written.
ifeq ($(PAPERMILL_OVERRIDES),)
RUN_LAB = $(HOMEWORK_STEP) run $(1) $(2) $(3)
else
define RUN_LAB
rm -f $(2)
$(PAPERMILL) $(1) $(2) $(3) || $(HOMEWORK_STEP) allow-invalid $(2)
endef
endif
# The path that `labkit hand-in` prints comes last, below the findings.
HAND_IN = $(BIN)/labkit hand-in $(1) -o "$(abspath $(2))" >/dev/null && $(HOMEWORK_STEP) findings $(1) -o "$(abspath $(2))"

# A virtual environment stores absolute paths, so in a moved or copied clone its commands fail or run the original's labkit.
# relocate-venv rewrites these paths. If the environment's Python is too old, or no longer works, as on another machine, it is rebuilt.
# On macOS, it also makes .venv a link to VISIBLE_VENV, because iCloud hides the files in .venv from Python.
VISIBLE_VENV = venv-labkit
RELOCATION_SCRIPT = labkit/_internal/venv_relocation.py
EXIT_IF_TOO_OLD = sys.exit(sys.version_info < (3, 15))
CHECK_VENV_PYTHON = $(BIN)/python -I -B -c 'import os, sys, sysconfig; os.stat(sysconfig.get_path("purelib")); $(EXIT_IF_TOO_OLD)' 2>/dev/null
REBUILD  := $(if $(wildcard $(VENV)/pyvenv.cfg),$(shell $(CHECK_VENV_PYTHON) || echo rebuild-venv))
RELOCATE := $(if $(REBUILD),,$(if $(wildcard $(VENV)/lib/*/site-packages/*.dist-info),relocate-venv))

.PHONY: relocate-venv rebuild-venv
.PHONY: help report docker-report homework notebook-report lab site unit test test-more test-all coverage walks check generated bench bench-speed sample example-report _example-report-lab-4 _example-report-lab-6 evidence release clean install install-dev

help:
	@echo "make report   measure, and write one HTML file   (USERS=1000000 VUS=1000 DURATION=300: as large as the original; PROCESSES=4: load generators)"
	@echo "make docker-report   the same in containers; needs Docker with Compose"
	@echo "make homework   run labs 1 and 2 under papermill, and write build/homework.html   (both labs: PROVIDER=docker, DURATION; lab 1: USERS, VUS, PROCESSES)"
	@echo "make notebook-report   the same for lab 1 alone; writes build/lab1.html"
	@echo "make lab      JupyterLab on this machine only, on your copies of the notebooks; prints its address with the token"
	@echo "make site     lessons, manual and recorded runs as static pages in build/site"
	@echo "make unit     the tests that need no server"
	@echo "make test     the fast unit tests, and each capability on real servers"
	@echo "make test-more   all other tests; those of a missing program, such as Docker or Patroni, are skipped"
	@echo "make test-all   both"
	@echo "make coverage   which lines the tests run, in subprocesses too; writes build/coverage/html   (TESTS=tests/unit: only these)"
	@echo "make walks    random walks over clusters that look for states in which a failover goes wrong   (WALKS=1000 SEED=1)"
	@echo "make check    ruff, mypy, generated files, import contracts, notebook rules"
	@echo "make generated   update the generated parameter cells, lists and tables in code, notebooks and docs"
	@echo "make bench    labkit's load generator beside pgbench and other clients, and over HTTP beside wrk, k6 and others"
	@echo "make bench-speed   check labkit's limits on speed, CPU and memory; needs a quiet machine"
	@echo "make sample NAME=failover   record a small run for data/sample; docs/run_format.md lists them"
	@echo "make example-report   run labs 1, 2, 4 and 6, and replace their hand-ins in docs/; needs Docker and a quiet machine"
	@echo "make release NAME=0.4.0   record a release's stored data, interface and labs for the compatibility tests   (COMMIT=HEAD)"
	@echo "make evidence   record the measurements that the manual quotes; takes over an hour, and can be interrupted   (STEPS='envoy matrix': only these)"
	@echo "make clean    stop the clusters in data/clusters, delete them, .venv and caches; runs in data/runs stay"

report: install
	$(BIN)/labkit run read-scaling -f configs/experiments/report.yaml $(PARAMS)

# Older Docker engines report statistics less than once a second, so turns are longer there, and eight need a longer run.
docker-report: DURATION := $(or $(DURATION),20)
docker-report: install
	$(BIN)/labkit run read-scaling -f configs/experiments/report.yaml -p provider=docker $(PARAMS)

homework: install
	@mkdir -p build
	@rm -f build/homework.html
	@$(call RUN_LAB,notebooks/labs/1_read_replicas.ipynb,build/lab1.ipynb,$(LAB_PARAMS))
	@$(call RUN_LAB,notebooks/labs/2_quorum_and_failover.ipynb,build/lab2.ipynb,$(COMMON_LAB_PARAMS))
	@$(call HAND_IN,build/lab1.ipynb build/lab2.ipynb,build/homework.html)

notebook-report: install
	@mkdir -p build
	@rm -f build/lab1.html
	@$(call RUN_LAB,notebooks/labs/1_read_replicas.ipynb,build/lab1.ipynb,$(LAB_PARAMS))
	@$(call HAND_IN,build/lab1.ipynb,build/lab1.html)

lab: install
	$(VENV_PATH) $(BIN)/labkit lab

site: $(VENV)/.installed-site
	$(BIN)/labkit site -o build/site

unit: install-dev
	$(PYTEST) -q -m 'not long and not needs' tests/unit tests/notebooks/test_notebook_conventions.py

# List the test files explicitly, so that the workers do not import all the others.
test: install-dev
	$(PYTEST) -m '$(QUICK)' $$(grep -rlF --include='test_*.py' mark.quick tests/cluster tests/notebooks | sort) tests/unit

# CI leaves out the tests that are marked `before_release`.
test-more: install-dev
	$(PYTEST) -m 'not ($(QUICK))$(if $(CI), and not before_release)' $(TESTS)

test-all: install-dev
	$(PYTEST)

coverage: install-dev
	$(BIN)/coverage erase
	-$(BIN)/coverage run -m pytest -n $(WORKERS) --dist loadgroup --no-loadscope-reorder --max-worker-restart 0 --timeout 900 $(TESTS)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet --directory build/coverage/html
	$(BIN)/coverage report

# Each random walk is determined by the seed and its number. Walks mostly wait, so run four per core.
walks: install-dev
	PYTHONPATH=tests $(BIN)/python -m walks $(or $(WALKS),100) --seed $(or $(SEED),1) --workers $$((4 * $$(getconf _NPROCESSORS_ONLN)))

check: install-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/python -m generate --check
	$(BIN)/lint-imports
	$(BIN)/python -m pytest -q tests/notebooks/test_notebook_conventions.py

generated: install-dev
	$(BIN)/python -m generate

bench: install-dev
	$(BIN)/python -m benchmarks.load
	$(BIN)/python -m benchmarks.http_load

bench-speed: install-dev
	PYTHONPATH=tests $(BIN)/python -m pytest benchmarks/speed

# NAME is a preset in configs/experiments/sample. INSTEAD is the id of the sample run to replace.
sample: install-dev
	$(BIN)/python -m benchmarks.samples $(NAME) $(if $(INSTEAD),--instead $(INSTEAD))

# If other programs disturb lab 1's measurement, papermill fails and the committed report stays.
example-report: install
	mkdir -p build
	$(PAPERMILL) notebooks/labs/1_read_replicas.ipynb build/lab1.ipynb -p provider docker -p turns_s 8 -p fail_if disturbed
	$(PAPERMILL) notebooks/labs/2_quorum_and_failover.ipynb build/lab2.ipynb -p provider docker -p fail_if invalid
	rm -rf docs/example_report
	$(BIN)/labkit hand-in build/lab1.ipynb build/lab2.ipynb -o docs/example_report/README.md
	cp docs/example_report/$$(grep -o -m 1 'README_files/[^)]*' docs/example_report/README.md) docs/finding.png
	$(MAKE) --no-print-directory _example-report-lab-4
	$(MAKE) --no-print-directory _example-report-lab-6

# Lab 4 refuses before_url on an example that it starts itself, so start the example here, as a student starts a project.
_example-report-lab-4: export COMPOSE_PROJECT_NAME = labkit-example
_example-report-lab-4: export COMPOSE_FILE = $(CURDIR)/examples/own_stack/compose.yaml
_example-report-lab-4: MOVE = docker compose up --detach --wait --no-build --no-deps backend
_example-report-lab-4: install
	mkdir -p build
	trap 'docker rm --force example-before; docker compose down --volumes' EXIT; trap 'exit 130' INT TERM; \
	docker compose up --build --detach --wait && \
	docker compose run --detach -T --no-deps --name example-before --publish 127.0.0.1:8081:8080 backend && \
	$(PAPERMILL) notebooks/labs/4_your_own_stack.ipynb build/lab4.ipynb -p project $$COMPOSE_PROJECT_NAME \
	  -p before_url http://127.0.0.1:8081 -p move_reads 'READ_FROM=replicas $(MOVE)' -p move_reads_back 'READ_FROM=primary $(MOVE) --force-recreate' \
	  -p allow_undo True -p allow_quota True -p fail_if invalid
	rm -rf docs/example_report_lab_4
	$(BIN)/labkit hand-in build/lab4.ipynb -o docs/example_report_lab_4/README.md

_example-report-lab-6: install
	mkdir -p build
	$(PAPERMILL) notebooks/labs/6_search_index.ipynb build/lab6.ipynb -p fail_if invalid
	rm -rf docs/example_report_lab_6
	$(BIN)/labkit hand-in build/lab6.ipynb -o docs/example_report_lab_6/README.md

evidence: install-dev
	$(BIN)/python -m benchmarks.evidence $(STEPS)

release: install-dev
	PYTHONPATH=tests $(BIN)/python -m releases.record $(NAME) $(COMMIT)
	$(BIN)/python -m generate

# The disk may be full, so do not repair the environment's paths: PYTHONPATH selects this folder's labkit without them.
# An exported data folder may be shared with other clones and projects, so purge only this clone's own.
clean: $(if $(REBUILD),$(VENV)/.installed)
	@if [ -e $(VENV) ] && [ ! $(VENV) -ef .venv ] && [ ! -f $(VENV)/pyvenv.cfg ] || [ $(VENV) -ef . ]; then \
	  echo "Nothing was deleted: VENV=$(VENV) is not a folder that holds only a virtual environment."; exit 2; fi
	@$(if $(RELOCATE),$(BIN)/python -I -S -B $(RELOCATION_SCRIPT) --check $(VENV))
	@if [ -x $(BIN)/labkit ]; then LABKIT_DATA=data LABKIT_CLUSTERS_FOLDER= PYTHONPATH=. $(BIN)/python -B $(BIN)/labkit down --all --purge; fi
	@if [ -f $(VISIBLE_VENV)/.installed ] && { [ $(VENV) = .venv ] || [ $(VENV) -ef .venv ]; }; then rm -rf $(VISIBLE_VENV); fi
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist

# A rebuild keeps the kind of installation.
install: $(VENV)/.installed $(if $(REBUILD),$(wildcard $(VENV)/.installed-*))
install-dev: $(VENV)/.installed-dev

relocate-venv:
	@$(BIN)/python -I -S $(RELOCATION_SCRIPT) $(VENV)

$(BIN)/python: $(REBUILD) | $(RELOCATE)
	@$(PYTHON) -c 'import sys; $(EXIT_IF_TOO_OLD)' || { \
	  echo "labkit needs Python 3.15 or later; $(PYTHON) is older or missing. Install it for your account with:"; \
	  echo '    $(INSTALL_PYTHON)'; \
	  echo "Then run make again$(if $(filter-out file,$(origin PYTHON)), without setting PYTHON)."; exit 2; }
ifeq ($(REBUILD),)
	@if [ "$$(readlink $(VENV))" = $(VISIBLE_VENV) ]; then rm $(VENV); fi
	@$(PYTHON) -m venv $(VENV)
else
	@$(PYTHON) -I -S $(RELOCATION_SCRIPT) --rebuild $(VENV)
endif

# A virtual environment created by uv has no pip, so install pip first.
$(BIN)/uv: $(REBUILD) | $(BIN)/python
	@$(BIN)/python -c 'import pip' 2>/dev/null || $(BIN)/python -m ensurepip >/dev/null
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt uv

$(VENV)/.installed: PACKAGES = .
$(VENV)/.installed-site: PACKAGES = .[site]
$(VENV)/.installed-dev: PACKAGES = .[dev,bench,distributed,patroni,site]

# The dev and site installations include labkit itself, so they also touch .installed.
$(VENV)/.installed $(VENV)/.installed-site $(VENV)/.installed-dev: pyproject.toml constraints.txt $(REBUILD) | $(BIN)/python $(filter $(BIN)/uv,$(UV))
	@echo "Installing labkit and what it needs into $(VENV): about half a minute, longer on a slow network."
	@VIRTUAL_ENV=$(VENV) $(UV) pip install --quiet -c constraints.txt -e '$(PACKAGES)'
	@$(BIN)/python -I -S $(RELOCATION_SCRIPT) $(VENV)
	@touch $(VENV)/.installed $@

endif # `clean` with other goals
