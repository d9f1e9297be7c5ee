# Third-party hooks are pinned by commit. ruff and codespell run from .venv, so that a commit and `make lint` use the
# same pinned versions (requirements/cpu.lock).
repos:
  - repo: https://github.com/pre-commit/pre-commit-hooks
    rev: cef0300fd0fc4d2a87a85fa2093c6b283ea36f4b # v5.0.0
    hooks:
      - id: check-added-large-files
        args: [--maxkb=3072]
      - id: check-merge-conflict
      - id: check-toml
      - id: check-yaml
      - id: end-of-file-fixer
        exclude: ^data/demo/
      - id: trailing-whitespace
        exclude: ^data/demo/
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: codespell
        name: codespell
        entry: .venv/bin/codespell
        language: system
        types_or: [python, markdown, yaml, shell]
