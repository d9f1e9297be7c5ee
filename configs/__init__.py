"""Configuration schema, loading, validation and presets."""
