"""The stages of `make gpu-check`."""
