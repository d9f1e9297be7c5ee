"""Loads prompts from files and the Hugging Face Hub, and renders them for the policy."""
