"""Checks of a resolved run. They raise errors or return warnings, and change no setting."""
