"""A Django site of short programs that use only Celery's and Django's API, each with its expected effects."""
