"""The fork server for ranks imports this module, to do once what every rank would repeat while loading its model."""

from transformers.conversion_mapping import get_checkpoint_conversion_mapping

get_checkpoint_conversion_mapping("qwen2")  # This builds the table for all model types.
