"""The benchmarks behind `quorum bench` and `make gpu-check`."""

from quorum.old_names import settle

settle(__name__)
