# `.venv/bin/pre-commit install` once; then every commit is checked with the versions that `make install-dev` pinned.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: import-contracts
        name: import contracts
        entry: .venv/bin/lint-imports --no-cache
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: notebook-outputs
        name: notebooks without outputs
        entry: .venv/bin/jupyter nbconvert --log-level=ERROR --clear-output --inplace
        language: system
        types: [jupyter]
        exclude: ^tests/releases/
