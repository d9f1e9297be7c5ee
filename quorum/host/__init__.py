"""What Quorum needs from the machine: its platform, packages, cores, memory, devices and writable folders."""
