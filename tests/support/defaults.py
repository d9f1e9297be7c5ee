"""The configuration file for tests that need a CONFIG argument and Quorum's defaults."""

from pathlib import Path

DEFAULTS = str(Path(__file__).parents[1] / "data" / "defaults.yaml")
