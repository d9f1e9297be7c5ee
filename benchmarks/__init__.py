"""The benchmarks behind `quorum bench` and `make gpu-check`."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
