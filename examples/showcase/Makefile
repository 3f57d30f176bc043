# The Django showcase. Start with `make demo`. To use servers, set their URLs in .env.

PYTHON ?= .venv/bin/python
ARGS ?=
# Load .env for every target.
ENV := [ ! -f .env ] || { SET=$$($(PYTHON) -m celeriac_probe.dotenv .env) && eval "$$SET"; } || exit 1
RUN := $(ENV); exec $(PYTHON) -m celeriac
# .venv is created on first use. If you set PYTHON, it must already have the dependencies.
INSTALLED := $(if $(filter .venv/bin/python,$(PYTHON)),.venv/.installed)
BEAT_PID := .celeriac/beat.pid

.DEFAULT_GOAL := help
.PHONY: help demo up test migrate createsuperuser runserver tutorial queues clear_queues status heavy_workers \
	light_workers recorder beat beat_bg beat_stop flower_heavy profile load_test rabbitmq_user render

help: ## list the targets
	@sed -n 's/^\([a-z_]*\):.*## \(.*\)/\1|\2/p' $(firstword $(MAKEFILE_LIST)) | awk -F'|' '{printf "  make %-16s %s\n", $$1, $$2}'

demo: migrate ## set up the project, publish six pictures, then exit
	@$(RUN) up -- $(PYTHON) manage.py render $(ARGS)

up: migrate ## run everything in the foreground: workers, recorder, beat, metrics, Flower
	@$(RUN) up $(ARGS)

render: $(INSTALLED) ## regenerate deploy/ from the production plan
	for target in compose dockerfile env systemd kubernetes helm keda prometheus; do \
	  $(PYTHON) -m celeriac --env production render $$target --output deploy/$$target || exit 1; done

test: $(INSTALLED) ## run the showcase's tests
	@$(ENV); exec $(PYTHON) -m pytest $(ARGS)

migrate: $(INSTALLED) ## create the site's tables
	@$(ENV); exec $(PYTHON) manage.py migrate --verbosity 0

createsuperuser: migrate ## create an admin account
	@$(ENV); exec $(PYTHON) manage.py createsuperuser $(ARGS)

runserver: migrate ## the site at http://127.0.0.1:8000, its admin at /admin
	@$(ENV); exec $(PYTHON) manage.py runserver $(ARGS)

tutorial: migrate ## a guided tour in the terminal
	@$(ENV); exec $(PYTHON) manage.py celery_tutorial $(ARGS)

queues: $(INSTALLED) ## show each queue's length, wait time and consumers
	@$(RUN) queues $(ARGS)

clear_queues: $(INSTALLED) ## delete the pending tasks in heavy and light, but not the dead letters
	@$(ENV); exec $(PYTHON) -m celery --quiet -A showcase.publisher purge --force --queues heavy,light

status: $(INSTALLED) ## check the broker and list the running workers
	@$(RUN) status $(ARGS)

heavy_workers: migrate ## start the workers for heavy tasks
	@$(RUN) worker heavy $(ARGS)

light_workers: migrate ## start the workers for light tasks
	@$(RUN) worker light $(ARGS)

recorder: migrate ## record task history and dead letters, for workers started individually
	$(RUN) recorder

beat: migrate ## run the scheduler in the foreground
	@$(RUN) beat

beat_bg: migrate ## run the scheduler in the background, logging to logs/beat.log
	@mkdir -p logs .celeriac
	@$(ENV); nohup $(PYTHON) -m celeriac beat >> logs/beat.log 2>&1 < /dev/null & echo $$! > $(BEAT_PID)
	@echo "beat runs in the background, process $$(cat $(BEAT_PID)); make beat_stop ends it"

# Match the command as well as the PID, because a PID left by a crash may now belong to another program.
beat_stop: ## stop the background scheduler
	@pkill -F $(BEAT_PID) -f 'celeriac beat' 2>/dev/null && echo "beat stops" || echo "no beat runs in the background"
	@rm -f $(BEAT_PID)

flower_heavy: $(INSTALLED) ## Flower for the heavy pool, at http://127.0.0.1:5001
	@$(RUN) flower heavy

profile: migrate ## start the pools, measure each task, recommend pool settings, then stop
	@$(RUN) up -- $(PYTHON) manage.py load_test --count 10 --detail 5 $(ARGS)

load_test: migrate ## load the running pools, and print celeriac stats
	@$(ENV); exec $(PYTHON) manage.py load_test $(ARGS)

rabbitmq_user: $(INSTALLED) ## create the showcase's RabbitMQ user (needs the management plugin)
	@$(ENV); exec $(PYTHON) scripts/rabbitmq_user.py

.venv/.installed: requirements.txt
	@echo "Installing what the showcase needs into .venv: once, and it takes a minute or two."
	python3 -m venv .venv
	.venv/bin/python -m pip install --quiet --disable-pip-version-check -r requirements.txt
	@touch $@
