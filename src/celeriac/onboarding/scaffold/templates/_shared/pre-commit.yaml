# After `pre-commit install`, every commit runs `make check` with the tool versions in requirements-dev.txt.
repos:
  - repo: local
    hooks:
      - id: check
        name: the plan, formatting, lint, types
        entry: make check
        language: system
        pass_filenames: false
