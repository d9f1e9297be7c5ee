"""The benchmarks behind `quorum bench` and `make gpu-check`."""
