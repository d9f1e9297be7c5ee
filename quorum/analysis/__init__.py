"""Tools that read a run's files and present them: the report and the web viewer of `quorum inspect`."""
