name: ci
on:
  push:
    branches: [main]
  pull_request:

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 15
{% if broker == "redis" %}
    services:
      redis:
        image: redis:7.4-alpine
        ports: ["6379:6379"]
        options: --health-cmd "redis-cli ping" --health-interval 2s --health-retries 30
{% elif broker == "postgres" %}
    services:
      postgres:
        image: postgres:17-alpine
        env:
          POSTGRES_PASSWORD: postgres
        ports: ["5432:5432"]
        options: --health-cmd "pg_isready -h 127.0.0.1" --health-interval 2s --health-retries 30
{% elif broker == "rabbitmq" %}
    services:
      rabbitmq:
        image: rabbitmq:4.3-alpine
        ports: ["5672:5672"]
        options: --health-cmd "rabbitmq-diagnostics -q ping" --health-interval 5s --health-retries 30
{% elif broker == "sqs" %}
    services:
      sqs:   # an SQS emulator that accepts any credentials
        image: motoserver/moto:5.2.5
        ports: ["5000:5000"]
{% endif %}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: requirements*.txt
      - run: make check
      - run: make test
      # Run the whole plan against the broker, from startup to graceful shutdown.
      - run: make demo
{% if broker == "redis" %}
        env:
          CELERY_BROKER_URL: redis://127.0.0.1:6379/0
          CELERY_RESULT_BACKEND: redis://127.0.0.1:6379/1
{% elif broker == "postgres" %}
        env:
          {{ "DATABASE_URL" if template in ("django", "showcase") else "CELERY_BROKER_URL" }}: postgresql://postgres:postgres@127.0.0.1:5432/postgres
{% elif broker == "rabbitmq" %}
        env:
          CELERY_BROKER_URL: amqp://guest:guest@127.0.0.1:5672//
{% elif broker == "sqs" %}
        env:
          CELERY_BROKER_URL: sqs://key:secret@127.0.0.1:5000
{% endif %}
