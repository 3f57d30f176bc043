FROM python:3.11-slim

# Logs leave at once, and no bytecode is written beside the code.
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
{% if template in ("django", "showcase") %}
ENV DJANGO_SETTINGS_MODULE=config.settings
{% endif %}
WORKDIR /app

# Dependencies first: a change of the code alone installs nothing anew.
COPY requirements.txt .
{% if "git+" in celeriac %}
RUN apt-get update && apt-get install --no-install-recommends --yes git && rm -rf /var/lib/apt/lists/*
{% elif not celeriac.startswith("celeriac") %}
# Celeriac is on no index: `make` has put its wheel there.
COPY wheels /tmp/wheels
RUN pip install --no-cache-dir --no-index --no-deps --find-links /tmp/wheels celeriac
{% endif %}
RUN pip install --no-cache-dir -r requirements.txt

# The user has a number, so that a cluster can see that it is not root; it writes to these folders alone.
RUN useradd --system --uid 10001 --home-dir /app worker \
 && mkdir -p .celeriac {{ writable | join(" ") }} \
 && chown 10001 .celeriac {{ writable | join(" ") }}
COPY . .
USER 10001

# One process of the plan a container: celeriac worker, celeriac beat, {{ "celeriac flower, " if broker != "sqs" }}celeriac recorder.
# Without a command: all of them. The program is the container's first process, so it gets the signal to stop.
STOPSIGNAL SIGTERM
CMD ["celeriac", "up"]
