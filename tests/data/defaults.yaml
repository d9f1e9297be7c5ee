# Quorum's defaults, with the run directory that every configuration needs.
run: {dir: runs/defaults}
