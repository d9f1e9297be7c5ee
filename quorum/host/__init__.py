"""Checks and prepares the machine: its platform, packages, cores, memory, devices and writable folders."""
