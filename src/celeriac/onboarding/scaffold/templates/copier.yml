# Copier configuration, for teams that keep these templates in their own git repository.
# `celeriac new` reads the same directories.
_subdirectory: "{{ template }}"
_templates_suffix: .jinja
_envops:
  trim_blocks: true
  keep_trailing_newline: true
name:
  type: str
  help: What is the project called?
template:
  type: str
  default: etl
  choices: [etl, ml, analytics, flask, fastapi, django, showcase]
broker:
  type: str
  default: sqlite
  choices: [sqlite, postgres, redis, rabbitmq, sqs]
celeriac:
  type: str
  default: celeriac
  help: Which Celeriac is installed? A requirement, or the path of a checkout
