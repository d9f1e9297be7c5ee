# Quorum's defaults, with runs/stable as the directory. They limit the size of each update.
run: {dir: runs/stable}
