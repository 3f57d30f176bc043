# Targets install their own dependencies and need only Python 3.15.
# To use an existing environment: make PYTHON=/path/to/python …
PYTHON ?= .venv/bin/python
CELERIAC := $(PYTHON) -m celeriac
# Load the variables in .env, if it exists.
ENV := [ ! -f .env ] || { SET=$$($(PYTHON) -m celeriac_probe.dotenv .env) && eval "$$SET"; } || exit 1

ifeq ($(PYTHON),.venv/bin/python)
READY := .venv/.installed
endif

.DEFAULT_GOAL := help
.PHONY: help demo up test check beat flower metrics letters render

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "%-16s %s\n", $$1, $$2}'
	@echo "  make worker-POOL run one worker of a pool of celeriac.toml"

# Celeriac is not on a package index, so commit its wheel to make the project installable on other machines.
.venv/.installed: requirements.txt requirements-dev.txt
	@echo "Installing what this project needs into .venv: once, and it takes a few minutes."
	python3 -m venv .venv
	[ ! -e "../../src/celeriac" ] || .venv/bin/python -m pip wheel --no-deps --wheel-dir wheels "../.."
	.venv/bin/python -m pip install --disable-pip-version-check --upgrade --no-index --no-deps --find-links wheels celeriac
	.venv/bin/python -m pip install --disable-pip-version-check -r requirements-dev.txt
	@touch $@

up: $(READY) ## run workers, beat, Flower and metrics in the foreground; Ctrl-C stops them gracefully
	@$(ENV); exec $(CELERIAC) up

test: $(READY) ## run the tests
	$(PYTHON) -m pytest $(ARGS)

check: $(READY) ## check the plan, formatting, lint rules and types
	$(CELERIAC) check
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m ruff check .
	$(PYTHON) -m mypy .

beat: $(READY) ## run only the scheduler; with several instances, each occurrence is still sent once
	@$(ENV); exec $(CELERIAC) beat

flower: $(READY) ## run only Flower
	@$(ENV); exec $(CELERIAC) flower

metrics: $(READY) ## show run counts, outcomes and durations per task (needs `make up`)
	@$(ENV); exec $(PYTHON) -m src.utils.metrics

letters: $(READY) ## list permanently failed tasks; `celeriac dead replay ID` runs one again
	@$(ENV); exec $(CELERIAC) dead list

render: $(READY) ## generate the production Docker Compose files in deploy/compose
	$(CELERIAC) --env production render compose --output deploy/compose

demo: $(READY) ## run the demo: ETL, API calls, training, and fixing and replaying a dead letter
	@$(ENV); exec $(PYTHON) -m demo

worker-default worker-etl worker-api worker-ml: worker-%: $(READY)
	@$(ENV); exec $(CELERIAC) worker $*
