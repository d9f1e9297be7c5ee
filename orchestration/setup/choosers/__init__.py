"""Functions that choose values for the settings that the user has left unset."""
