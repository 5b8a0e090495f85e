# The lint and type checks of ./scripts/test, from the same environment, so scripts/requirements-dev.txt stays the only
# place that pins their versions. Run ./scripts/setup --dev once, then `pre-commit install`.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: sh -c '"${KEVLAR_VENV:-.venv}/bin/ruff" check .'
        language: system
        pass_filenames: false
      - id: ruff-format
        name: ruff format
        entry: sh -c '"${KEVLAR_VENV:-.venv}/bin/ruff" format --check .'
        language: system
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: sh -c '"${KEVLAR_VENV:-.venv}/bin/mypy"'
        language: system
        files: \.py$|^pyproject\.toml$
        pass_filenames: false
