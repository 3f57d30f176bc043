# The servers in .env.example, for `docker-compose up -d`. The site and its workers run on the host.
# To run them in containers too, use deploy/compose.
services:
  rabbitmq:
    image: rabbitmq:4.3-management-alpine
    environment:
      RABBITMQ_DEFAULT_USER: myuser
      RABBITMQ_DEFAULT_PASS: mypassword
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    hostname: rabbitmq # RabbitMQ stores its data under the host name
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "--quiet", "check_port_connectivity"]
      interval: 5s
      timeout: 10s
      retries: 12
  postgres:
    image: postgres:17-alpine
    environment:
      POSTGRES_USER: showcase
      POSTGRES_PASSWORD: showcase
      POSTGRES_DB: showcase
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD", "pg_isready", "--username", "showcase"]
      interval: 5s
      timeout: 5s
      retries: 12
volumes:
  rabbitmq: {}
  postgres: {}
