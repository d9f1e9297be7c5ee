"""Configuration schema, loading, validation and presets."""

from quorum.old_names import settle

settle(__name__)
