"""Configuration schema, loading, validation and presets."""

import quorum  # noqa: F401  # Needed if a program imports this folder as a top-level package.
