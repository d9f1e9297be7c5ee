"""Measures how long the GPUs of a large run would wait for the host."""
