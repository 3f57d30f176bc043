# Targets install their own dependencies and need only Python 3.15.
# To use an existing environment: make PYTHON=/path/to/python …
PYTHON ?= .venv/bin/python
CELERIAC := $(PYTHON) {{ "manage.py celeriac" if template in ("django", "showcase") else "-m celeriac" }}
# Load the variables in .env, if it exists.
ENV := [ ! -f .env ] || { SET=$$($(PYTHON) -m celeriac_probe.dotenv .env) && eval "$$SET"; } || exit 1

ifeq ($(PYTHON),.venv/bin/python)
READY := .venv/.installed
endif

.DEFAULT_GOAL := help
.PHONY: help demo up web test check letters{{ " migrate" if template in ("django", "showcase") }}

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1|\2/p' $(MAKEFILE_LIST) | awk -F'|' '{printf "%-16s %s\n", $$1, $$2}'

{% if not celeriac.startswith("celeriac") %}
# Celeriac is not on a package index, so commit its wheel to make the project installable on other machines.
{% endif %}
.venv/.installed: requirements.txt requirements-dev.txt
	@echo "Installing what this project needs into .venv: once, and it takes a few minutes."
	python3 -m venv .venv
{% if not celeriac.startswith("celeriac") %}
	[ ! -e "{{ celeriac }}{{ "/src/celeriac" if not celeriac.endswith((".whl", ".gz")) }}" ] || .venv/bin/python -m pip wheel --no-deps --wheel-dir wheels "{{ celeriac }}"
	.venv/bin/python -m pip install --disable-pip-version-check --upgrade --no-index --no-deps --find-links wheels celeriac
{% endif %}
	.venv/bin/python -m pip install --disable-pip-version-check -r requirements-dev.txt
	@touch $@

test: $(READY) ## run the tests
	{{ "@$(ENV); exec " if template in ("django", "showcase") and broker == "postgres" }}$(PYTHON) -m pytest $(ARGS)

check: $(READY) ## check the plan, formatting, lint rules and types
	$(CELERIAC) check
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m ruff check .
	$(PYTHON) -m mypy .

letters: $(READY) ## list permanently failed tasks; `celeriac dead replay ID` runs one again
	@$(ENV); exec $(CELERIAC) dead list

up: {{ "migrate" if template in ("django", "showcase") else "$(READY)" }} ## run workers{{ ", Flower" if broker != "sqs" }} and metrics in the foreground; Ctrl-C stops them gracefully
	@$(ENV); exec $(CELERIAC) up
