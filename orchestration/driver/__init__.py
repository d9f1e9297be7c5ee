"""The driver: the process that runs one training run, from the pre-run checks to the last step."""
