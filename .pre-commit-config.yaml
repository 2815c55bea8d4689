# The quick checks of `make lint`, on the files of each commit: `pre-commit install`.
# The versions are those of the extra `lint` in pyproject.toml; a test compares them.
exclude: ^tests/(fixture|fuzz/corpus)/
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --force-exclude --fix
        language: python
        additional_dependencies: ["ruff==0.17.*"]
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: ruff format --force-exclude
        language: python
        additional_dependencies: ["ruff==0.17.*"]
        types_or: [python, pyi]
      - id: clang-format
        name: clang-format
        entry: clang-format -i
        language: python
        additional_dependencies: ["clang-format==23.*"]
        files: ^csrc/
        exclude: \.md$
      - id: codespell
        name: codespell
        entry: codespell
        language: python
        additional_dependencies: ["codespell>=2.4"]
        types: [text]
