"""Loads prompts from files and the Hugging Face Hub, and renders them for the policy."""

from quorum.old_names import settle

settle(__name__)
