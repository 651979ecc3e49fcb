# The checks of `make check` as git hooks. They use the pinned tools in .venv, so run `make setup` first.
minimum_pre_commit_version: "3.2.0"
default_install_hook_types: [pre-commit, pre-push]
repos:
- repo: local
  hooks:
  - id: ruff-check
    name: ruff check
    entry: .venv/bin/ruff check --force-exclude
    language: system
    types_or: [python, pyi]
    stages: [pre-commit]
  - id: ruff-format
    name: ruff format
    entry: .venv/bin/ruff format --force-exclude
    language: system
    types_or: [python, pyi]
    stages: [pre-commit]
  - id: mypy
    name: mypy
    entry: .venv/bin/mypy
    language: system
    types_or: [python, pyi]
    pass_filenames: false
    stages: [pre-push]
  - id: import-contracts
    name: import contracts
    entry: .venv/bin/lint-imports
    language: system
    types: [python]
    pass_filenames: false
    stages: [pre-push]
