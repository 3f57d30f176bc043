{% include "_web/Makefile" %}

migrate: $(READY) ## create or update the database tables
	@$(ENV); mkdir -p data; $(PYTHON) manage.py migrate --verbosity 0

web: migrate ## run the site at http://127.0.0.1:8000 (admin at /admin); needs `make up` for the workers
	@$(ENV); exec $(PYTHON) manage.py runserver

demo: migrate ## run the site and its workers: process a document, then fix and replay a dead letter
	@$(ENV); exec $(CELERIAC) up -- $(PYTHON) demo.py
