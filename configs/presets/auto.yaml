# Quorum's defaults, with runs/auto as the directory. It equals a file without `extends`.
run: {dir: runs/auto}
